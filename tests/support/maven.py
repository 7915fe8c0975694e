"""Builds or downloads the Java programs of tests and benchmarks from Maven Central. Running them needs no network."""

import hashlib
import os
import shutil
from pathlib import Path

from tests.support.lab.builds import locked
from tests.support.processes import REPO, run

#: One lock covers all builds, because they share Maven's local repository.
BUILDS = REPO / "build" / "maven"
#: These save CPU time in a JVM that runs for only a few minutes.
JVM_OPTIONS = ("-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-XX:-UsePerfData", "-Xmx512m")
_MAVEN = ("mvn", "--batch-mode", "--quiet")
#: Without a version, a plugin would depend on the installed Maven.
_DEPENDENCY_PLUGIN = "org.apache.maven.plugins:maven-dependency-plugin:3.11.0"
_GOALS = (
    "org.apache.maven.plugins:maven-compiler-plugin:3.16.0:compile",
    f"{_DEPENDENCY_PLUGIN}:copy-dependencies",
)
_PROPERTIES = {"maven.compiler.release": "25", "project.build.sourceEncoding": "UTF-8"}


def missing_tools() -> str:
    """Return the reason why nothing can be built, or ""."""
    missing = [name for name in ("mvn", "java", "javac") if not shutil.which(name)]
    return f"{', '.join(missing)} not on the PATH: install Maven, and JDK 25 or later" if missing else ""


def download(artifact: str) -> Path:
    """Return the file of `GROUP:NAME:VERSION:TYPE[:CLASSIFIER]`. Call this outside a network namespace."""
    directory = BUILDS / artifact.replace(":", "-")
    with locked(BUILDS):
        if not (directory / "complete").exists():
            shutil.rmtree(directory, ignore_errors=True)
            directory.mkdir(parents=True)
            definitions = [f"-Dartifact={artifact}", f"-DoutputDirectory={directory / 'file'}"]
            _complete(directory, [*_MAVEN, *definitions, f"{_DEPENDENCY_PLUGIN}:copy"])
    (file,) = (directory / "file").iterdir()
    return file


def _complete(directory: Path, command: list[str]) -> None:
    """Run Maven in a directory, and mark the directory as complete."""
    options = " ".join([*JVM_OPTIONS, os.environ.get("MAVEN_OPTS", "")])
    done = run(command, env=os.environ | {"MAVEN_OPTS": options}, timeout_s=120, cwd=directory)
    assert done.status == 0, f"Maven failed in {directory}:\n{done.out}{done.err}"
    (directory / "complete").touch()


def build(project: Path, main_class: str, **properties: str) -> list[str]:
    """Compile a project unless it is unchanged, and return the command that runs it.

    Call this outside a network namespace: a fixture with the scope "session" runs before `site`.
    """
    definitions = [f"-D{name}={value}" for name, value in (_PROPERTIES | properties).items()]
    command = [*_MAVEN, *definitions, *_GOALS]
    sources = [path.read_bytes() for path in sorted(project.rglob("*")) if path.is_file()]
    directory = BUILDS / hashlib.sha256(repr((command, sources)).encode()).hexdigest()[:16]
    with locked(BUILDS):
        if not (directory / "complete").exists():
            shutil.rmtree(directory, ignore_errors=True)
            shutil.copytree(project, directory)
            _complete(directory, command)
    return ["java", *JVM_OPTIONS, "-cp", f"{directory}/target/classes:{directory}/target/dependency/*", main_class]

"""The web UI's files: which ones are served, and that vendored libraries are unmodified."""

import gzip
import hashlib

import pytest

from rostra.agent.http.server.static_files import STATIC, StaticFiles
from rostra.agent.settings.table import Config
from tests.support.processes import REPO


def test_web_ui_is_on_by_default_for_servers() -> None:
    configs = (Config(), Config(ui=True), Config(dev=True), Config(server=True), Config(server=True, ui=False))
    assert [config.has_web_ui for config in configs] == [False, True, True, True, False]


async def test_every_view_serves_one_file_that_forbids_external_and_inline_content() -> None:
    page = StaticFiles()
    first = await page.answer("/ui/services", {"Accept-Encoding": "gzip"})
    assert gzip.decompress(first.body) == (STATIC / "index.html").read_bytes()
    sources = {word for part in first.headers["Content-Security-Policy"].split(";") for word in part.split()[1:]}
    assert sources == {"'none'", "'self'", "'script'"}
    assert (await page.answer("/ui/", {"If-None-Match": first.headers["ETag"]})).status == 304
    assert (await page.answer("/", {})).headers["Location"] == "/ui/"


@pytest.mark.parametrize("name", ["../serve.py", "views/../../serve.py", __file__, "none.js"])
async def test_no_other_file_is_served(name: str) -> None:
    assert (await StaticFiles().answer(f"/ui/{name}", {})).status == 404


@pytest.mark.parametrize("path", ["dc1/kv/app/config.json/edit", "_default/~default/dc1/nodes/a.example.com"])
async def test_consul_url_with_a_dot_opens_the_web_ui(path: str) -> None:
    assert (await StaticFiles().answer(f"/ui/{path}", {})).body == (STATIC / "index.html").read_bytes()


def test_vendored_files_have_their_hashes_and_their_licences_are_named() -> None:
    files = {path.name: path.read_bytes() for path in (STATIC / "vendor").iterdir()}
    sums = {line[66:]: line[:64] for line in files.pop("SHA256SUMS").decode().splitlines()}
    assert {name: hashlib.sha256(content).hexdigest() for name, content in files.items()} == sums
    for notice in ("NOTICE", "deploy/packages/copyright"):
        text = (REPO / notice).read_text().lower()
        assert all(name.removesuffix(".LICENSE") in text for name in files if name.endswith(".LICENSE"))


def test_ui_modules_keep_the_code_size_limits() -> None:
    for path in (*STATIC.glob("*.*"), *STATIC.glob("views/*")):
        lines = path.read_text().splitlines()
        assert len(lines) <= 700, path
        assert [line for line in lines if len(line) > 120] == [], path


@pytest.mark.parametrize("has_ui", [True, False])
async def test_head_is_get_without_the_body(serve, has_ui) -> None:
    api = await serve(None, Config(ui=has_ui))
    for path in ("/", "/ui", "/ui/", "/ui/app.js"):
        get = await api.get(path)
        head = await api.call("HEAD", path)
        assert head.status == get.status
        assert int(head.headers["Content-Length"]) == len(get.body)


async def test_if_none_match_is_a_list_of_weakly_compared_tags(serve) -> None:
    api = await serve(None, Config(ui=True))
    tag = (await api.get("/ui/")).headers["ETag"]
    for value in (f'"x", {tag}', tag.removeprefix("W/"), "*", f'"x"\r\nif-none-match: {tag}'):
        got = await api.raw(f"GET /ui/ HTTP/1.0\r\nIf-None-Match: {value}\r\n\r\n".encode())
        assert got.startswith(b"HTTP/1.1 304 ")
        assert b"Content-Length" not in got
    assert (await api.call("GET", "/ui/", None, {"If-None-Match": '"x", "*"'})).status == 200

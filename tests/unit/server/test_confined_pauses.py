"""Only a few modules outside the store know that commands pause."""

import re
from pathlib import Path

from rostra import server

MECHANISM = re.compile(r"PartlyApplied|partly_applied|fully_applied|\.isolation\b|\bpacing\b|command_paused")


def test_at_most_eight_modules_name_the_pause_mechanism():
    root = Path(server.__file__).parent
    outside = [path for path in root.rglob("*.py") if not path.is_relative_to(root / "state")]

    naming = [path.name for path in outside if MECHANISM.search(path.read_text())]

    assert 0 < len(naming) <= 8, naming

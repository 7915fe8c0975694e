"""The unit that keeps a transparent proxy's redirect rules."""

from rostra.cli.firewall import redirect_keeper

RULES = "table inet rostra_web {}\n"


def test_rules_that_an_earlier_release_stored_among_the_units_are_loaded_and_moved(tmp_path, monkeypatch):
    loaded = []
    monkeypatch.setattr(redirect_keeper, "has_systemd", lambda: False)
    monkeypatch.setattr(redirect_keeper, "nft_path", lambda: "nft")
    monkeypatch.setattr(redirect_keeper, "loaded_rules", lambda table: "")
    monkeypatch.setattr(redirect_keeper, "run", lambda *words, stdin: loaded.append(stdin))
    earlier = tmp_path / "rostra-web.nft"
    earlier.write_text(RULES)
    unit = redirect_keeper.Unit(tmp_path, "rostra_web")
    (tmp_path / "etc").mkdir()
    unit._rules = tmp_path / "etc" / earlier.name  # in place of /etc

    unit.restore()

    assert loaded == [RULES]
    assert unit._rules.read_text() == RULES
    assert not earlier.exists()
    assert f"ExecStartPre=nft -f {unit._rules}\n" in (tmp_path / "rostra-web.service").read_text()

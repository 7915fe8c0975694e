import asyncio

from rostra.agent.wiring import lifetime


async def test_part_that_hangs_does_not_keep_the_others_running(monkeypatch):
    monkeypatch.setattr(lifetime, "STOP_S", 0.01)
    stopped = []

    async def stop(name):
        stopped.append(name)

    agent = lifetime.Lifetime(lambda: None)
    agent.stop_steps = [
        ("http", lambda: stop("http")),
        ("offline state", asyncio.Event().wait),
        ("local state", asyncio.Event().wait),
        ("dns", lambda: stop("dns")),
    ]

    await agent.stop()

    assert stopped == ["dns", "http"]

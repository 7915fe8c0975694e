"""Run programs on behalf of `watch`, `lock` and `exec`, and hold the sessions and locks that they need."""

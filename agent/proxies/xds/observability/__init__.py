"""Compile access logs, the flow log and tracing."""

"""Offline recovery from quorum loss: compare the surviving data directories, and continue from one of them."""

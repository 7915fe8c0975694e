"""Thousands of simulated agents against three servers."""

"""The cost of the play `site` for each host of a fleet."""

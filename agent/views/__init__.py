"""Turn rows of the state into results: the JSON of the API, filters, DNS data and prepared queries."""

Kind    = "http-route"
Name    = "api"
Parents = [{ Name = "edge" }]
Rules   = [{ Services = [{ Name = "api" }] }]

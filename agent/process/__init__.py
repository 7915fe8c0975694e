"""The life of the agent's process, and of the helper processes beside it.

reload.py         reloads the configuration
restarts.py       how long clients may wait for a starting agent
own_address.py    notices a lost address
file_upgrades.py  updates the files that an earlier release has left
job_process.py    supervises the process that runs `watches` and `rostra exec`
proxies_unit.py   the program of `rostra-proxies.service`
"""

"""A cluster whose members change, in one thread: the real rules over models of their surroundings.

catalog.py    the catalog's log, and replicas of it that lag
servers.py    the nats-servers: their routes, their group, and the logs placed on them
nodes.py      a node's directory, and its process with the real `Membership` and `MemberAdmin`
world.py      the machines, the network and the clock; checks the invariants
schedules.py  an operator who follows a seed
"""

"""The gateway, which relays the frames of clients outside the Ray cluster to the nodes, and its client side.

Start with `server.py` for the gateway, or `connection.py` for a client. Only `actor.py`, which finds the groups
for a gateway, imports Ray.
"""

# The modules:
# - `server`, `relay`, `upstreams`: accepting clients, and forwarding their calls
# - `endpoints`, `connection`: a client's connection, which reconnects by itself
# - `handles`: the handles that use such a connection
# - `dialing`: trying each address and token
# - `keepalive`: telling groups that a client process is alive
# - `handshake`, `protocol`: the wire format before and after authentication
# - `url`, `tokens`, `certificates`: addresses and credentials

"""The systems that rayraft is compared with, and their processes. `clients/` holds the programs that load them."""

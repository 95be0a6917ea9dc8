"""The `durable` section: what `@rayraft.durable` costs. `section.py` joins the parts."""

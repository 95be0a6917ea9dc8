"""The sections of `rayraft bench`. Each measures one thing and returns its results. `index.py` lists them."""

"""Commands that benchmark and test rayraft itself."""

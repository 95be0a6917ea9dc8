"""Calls of waiting methods (``when=``)."""

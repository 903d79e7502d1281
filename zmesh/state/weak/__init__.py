"""weak."""

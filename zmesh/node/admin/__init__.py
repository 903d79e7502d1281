"""What one node asks another about itself: its activity, its losses and its audit log."""

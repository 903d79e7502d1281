"""What an operator does with the files of a machine while its nodes run: backups, restores, and dead letters."""

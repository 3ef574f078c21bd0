"""Backups: one file with the replicated state, the archive and the blobs that are needed.

`backup_file` writes and restores that file, and `backup_blobs` reads the blobs from their holders.
`scheduled_backups` and `backup_download` deliver the file. `backup_check` names the jobs that could not continue
after its restore.
`own_keys` tells whether tasks could read the destination.
"""

"""Images: the commands that change them, their listings, quotas and metadata definitions."""

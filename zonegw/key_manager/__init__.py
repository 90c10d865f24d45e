"""Uses the zone's Barbican to verify the signatures of images, and to delete the encryption keys of deleted images."""

"""What a gateway does with its zone's Barbican: it verifies signatures, and deletes the keys of encrypted images."""

"""The network connections (links) between Raft peers: mutual TLS, message framing and the handshake (hello)."""

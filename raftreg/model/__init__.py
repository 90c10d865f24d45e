"""The data model that the registry and the gateways share: record types, feature levels and pure rules."""

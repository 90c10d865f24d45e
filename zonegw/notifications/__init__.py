"""Notifications as Glance sends them: events, their durable outbox, and the way to RabbitMQ."""

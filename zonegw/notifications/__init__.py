"""Sends notifications as Glance does: builds the events, stores them in an outbox, and publishes them to RabbitMQ."""

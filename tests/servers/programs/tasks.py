"""The application as a Celery task. The broker is a directory."""

import application
from celery import Celery

app = Celery(broker="filesystem://")
app.conf.broker_transport_options = {"data_folder_in": "queue", "data_folder_out": "queue", "polling_interval": 0.05}
app.conf.worker_enable_remote_control = False
app.task(name="run")(application.run)

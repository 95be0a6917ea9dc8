# The IMAGE of the KubeRay manifests.
# See docs/operations/platforms.md.
FROM rayproject/ray:2.61.0-py314
COPY wheels /tmp/wheels
RUN pip install "$(ls /tmp/wheels/*.whl)[archive,tls]"
COPY main.py app.py pipeline.py service.py /home/ray/app/
ENV PYTHONPATH=/home/ray/app

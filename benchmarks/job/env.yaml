# The runtime environment for `ray job submit`. Replace VERSION, or remove `pip` if the image has rayraft.
working_dir: benchmarks/job
pip: ["${RAY_RUNTIME_ENV_CREATE_WORKING_DIR}/wheels/rayraft-VERSION-py3-none-any.whl"]

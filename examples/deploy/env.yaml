# For `ray job submit`: installs rayraft from the directory `wheels`.
# See docs/operations/platforms.md.
working_dir: .
pip: ["${RAY_RUNTIME_ENV_CREATE_WORKING_DIR}/wheels/rayraft-VERSION-py3-none-any.whl"]

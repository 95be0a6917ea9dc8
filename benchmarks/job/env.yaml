# The runtime environment for `ray job submit`. Replace URL and COMMIT, or remove `pip` if the image has rayraft.
working_dir: benchmarks/job
pip: ["rayraft @ git+URL@COMMIT"]

# For `ray up`: a head and three workers on AWS, with the group's data on EFS.
# See docs/operations/platforms.md.
cluster_name: kv
max_workers: 5
provider: {type: aws, region: REGION}
auth: {ssh_user: ubuntu}
head_node_type: head
available_node_types:
  head:
    resources: {}
    # An Ubuntu 24.04 image. Ray's default is Ubuntu 18.04, whose glibc is too old for RocksDB's wheel.
    node_config:
      InstanceType: m6i.large
      ImageId: UBUNTU-AMI
      BlockDeviceMappings: [{DeviceName: /dev/sda1, Ebs: {VolumeSize: 50}}]
  raft:
    min_workers: 3
    max_workers: 5
    resources: {}
    labels: {pool: raft}
    node_config:
      InstanceType: m6i.large
      ImageId: UBUNTU-AMI
      BlockDeviceMappings: [{DeviceName: /dev/sda1, Ebs: {VolumeSize: 50}}]
file_mounts: {~/main.py: main.py, ~/wheels: wheels}
setup_commands:  # these replace Ray's own, so they must also select a Python
  - cloud-init status --wait || true
  - sudo apt-get update && sudo apt-get -o DPkg::Lock::Timeout=600 install -y pipx nfs-common
  - pipx run uv venv --clear --seed --python 3.14 ~/venv  # Ubuntu 24.04 has only 3.12
  - echo 'export PATH="$HOME/venv/bin:$PATH"' >> ~/.bashrc
  - ~/venv/bin/pip install "ray[default]==2.61.0" boto3 ~/wheels/*.whl
worker_start_ray_commands:
  # Mounted here, because a stopped instance that is reused skips the setup commands.
  - sudo mkdir -p /data && (mountpoint -q /data || sudo mount -t nfs4 EFS-DNS-NAME:/ /data)
  - sudo chown ubuntu /data
  - ray stop
  - ulimit -n 65536; ray start --address=$RAY_HEAD_IP:6379 --object-manager-port=8076

"""A client outside Kubernetes. It needs `kubectl port-forward service/kv-gateway 7450`."""

import rayraft

url = "rayraft://localhost:7450/kv?server_name=kv-gateway"  # the name in the certificate
kv = rayraft.connect(url, token_file="token", ca_file="tls.crt")
print("runs", kv.get("runs"))

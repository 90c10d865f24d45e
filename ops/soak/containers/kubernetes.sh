# Starts Kubernetes on a node, and the container registry containers.example.
mkdir -p /kubernetes/cni
cd /kubernetes
export KUBECONFIG=/kubernetes/config
start() { GOGC=400 "$@" >/var/log/$1.log 2>&1 & }
await() { timeout 300 sh -c "until $1; do sleep 1; done" >/dev/null 2>&1; }

openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=containers.example -addext subjectAltName=DNS:containers.example \
    -keyout registry.key -out /etc/ssl/certs/registry.pem 2>/dev/null
cat >registry.yaml <<END
version: 0.1
storage: {filesystem: {rootdirectory: /kubernetes/images}}
http: {addr: "127.0.0.1:443", tls: {certificate: /etc/ssl/certs/registry.pem, key: registry.key}}
END
start docker-registry serve registry.yaml

cat >containerd.toml <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "containers.example/pause"
restrict_oom_score_adj = true
disable_apparmor = true
cni = {bin_dir = "/usr/lib/cni", conf_dir = "/kubernetes/cni"}
END
cat >cni/pods.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [
    {"type": "ptp", "ipam": {"type": "host-local", "subnet": "10.244.0.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}]}
END
start containerd --config containerd.toml

token=$(openssl rand -hex 16)
echo $token,admin,admin,system:masters >tokens.csv
openssl genrsa -out accounts.key
start etcd --data-dir /run/etcd
start kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address 10.9.0.1 --cert-dir . \
    --token-auth-file tokens.csv --service-account-issuer tests --service-account-key-file accounts.key \
    --service-account-signing-key-file accounts.key --service-cluster-ip-range 10.96.0.0/24 \
    --kubelet-preferred-address-types InternalIP
cat >config <<END
current-context: hub
contexts: [{name: hub, context: {cluster: node, user: admin}}]
users: [{name: admin, user: {token: "$token"}}]
clusters: [{name: node, cluster: {server: "https://10.9.0.1:6443", certificate-authority: /kubernetes/apiserver.crt}}]
END
await 'kubectl get --raw /readyz'
for name in hub ams fra earlier; do
    kubectl config set-context $name --cluster node --user admin --namespace $name
    kubectl create namespace $name
    kubectl label namespace $name pod-security.kubernetes.io/{enforce,warn}=restricted
done
podman push --quiet pause containers.example/pause

cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
protectKernelDefaults: true
oomScoreAdj: $(cat /proc/self/oom_score_adj)
clusterDNS: [10.9.0.1]
clusterDomain: cluster.local
resolvConf: ""
evictionHard: {memory.available: 100Mi}
imageGCHighThresholdPercent: 100
# A replaced Secret arrives sooner.
syncFrequency: 15s
END
# The times of kubeadm's CoreDNS.
cat >Corefile <<END
. {
    bind 10.9.0.1
    kubernetes cluster.local {
        kubeconfig /kubernetes/config hub
        ttl 30
    }
    cache 30
}
END
start kube-controller-manager --kubeconfig config --leader-elect=false --secure-port 0
start kube-scheduler --kubeconfig config --leader-elect=false --secure-port 0
start kubelet --kubeconfig config --config kubelet.yaml --node-ip 10.9.0.1
start kube-proxy --kubeconfig config --conntrack-max-per-core 0 --oom-score-adj $(cat /proc/self/oom_score_adj)
start coredns

# In place of a load balancer: a Service gets the address that it asks for, and kube-proxy forwards it.
balancer() {
    kubectl get services --all-namespaces --watch \
        --output jsonpath='{.metadata.namespace} {.metadata.name} {.spec.loadBalancerIP}{"\n"}' |
        while read -r namespace name address; do
            [ -z "$address" ] || kubectl patch service $name --namespace $namespace --subresource status \
                --patch "status: {loadBalancer: {ingress: [{ip: $address}]}}" || true # the Service may have been deleted
        done
}
start balancer
# A Service without ready pods refuses connections. An unanswered attempt would stay in conntrack for two minutes,
# and fail a later client that gets the same source port.
iptables -A OUTPUT -d 192.0.2.0/24 -j REJECT

# In place of a storage class. No volume is used twice.
for number in $(seq 50); do
    mkdir -p volumes/$number/lost+found
    cat <<END
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: volume-$number}
spec:
  capacity: {storage: 200Gi}
  accessModes: [ReadWriteOnce]
  local: {path: /kubernetes/volumes/$number}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/os, operator: Exists}]}]}}
END
done | kubectl create -f - >/dev/null

# The kinds of the Prometheus Operator, without their schemas.
for pair in PrometheusRule/v1 ScrapeConfig/v1alpha1; do
    kind=${pair%/*}
    kubectl create -f - <<END
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: ${kind,,}s.monitoring.coreos.com}
spec:
  group: monitoring.coreos.com
  scope: Namespaced
  names: {kind: $kind, plural: ${kind,,}s}
  versions:
    - name: ${pair#*/}
      served: true
      storage: true
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
END
done
await 'kubectl wait --for=condition=Ready node/node'

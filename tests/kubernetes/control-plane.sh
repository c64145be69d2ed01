#!/bin/bash
# etcd, API server, controller manager and scheduler on the machine cp.
set -eu
. "$(dirname "$0")/lib.sh"
CP=${ADDR[cp]} services=10.96.0.0/16${DUAL:+,fd00:10:96::/112}
pki=$RUN/pki; mkdir -p "$pki"; cd "$pki"
openssl req -x509 -newkey rsa:2048 -nodes -days 3650 -subj /CN=ovk-ca -keyout ca.key -out ca.crt 2>/dev/null
openssl req -newkey rsa:2048 -nodes -subj /CN=kube-apiserver -keyout api.key -out api.csr 2>/dev/null
openssl x509 -req -in api.csr -CA ca.crt -CAkey ca.key -CAcreateserial -days 3650 -out api.crt 2>/dev/null -extfile <(
  echo "subjectAltName=DNS:kubernetes,DNS:kubernetes.default,DNS:kubernetes.default.svc,DNS:kubernetes.default.svc.cluster.local,IP:10.96.0.1,IP:$CP,IP:127.0.0.1")
openssl genrsa -out sa.key 2048 2>/dev/null
{
  echo 'admin-token,admin,1,system:masters'
  echo 'kcm-token,system:kube-controller-manager,2'
  echo 'scheduler-token,system:kube-scheduler,3'
  echo 'proxy-token,system:kube-proxy,4'
  for n in $NODES; do echo "$n-token,system:node:$n,1$n,system:nodes"; done
} > tokens.csv
# As in hardened clusters: a namespace that doesn't say otherwise is held to the Pod Security level 'baseline'.
cat > "$RUN/admission.yaml" <<END
apiVersion: apiserver.config.k8s.io/v1
kind: AdmissionConfiguration
plugins:
  - name: PodSecurity
    configuration:
      apiVersion: pod-security.admission.config.k8s.io/v1
      kind: PodSecurityConfiguration
      defaults: {enforce: baseline}
      exemptions: {namespaces: [kube-system]}
END
kubeconfig() {  # FILE TOKEN
  cat > "$1" <<END
apiVersion: v1
kind: Config
clusters: [{name: c, cluster: {server: "https://$CP:6443", certificate-authority: $pki/ca.crt}}]
users: [{name: u, user: {token: $2}}]
contexts: [{name: x, context: {cluster: c, user: u}}]
current-context: x
END
}
kubeconfig "$RUN/admin.conf" admin-token
kubeconfig "$RUN/kcm.conf" kcm-token
kubeconfig "$RUN/scheduler.conf" scheduler-token
kubeconfig "$RUN/proxy.conf" proxy-token
for n in $NODES; do kubeconfig "$RUN/$n.conf" "$n-token"; done

daemon cp etcd etcd --data-dir "$RUN/cp/etcd" --unsafe-no-fsync --listen-client-urls http://127.0.0.1:2379 --advertise-client-urls http://127.0.0.1:2379 \
  --listen-peer-urls http://127.0.0.1:2380
daemon cp apiserver kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address "$CP" --bind-address 0.0.0.0 --secure-port 6443 \
  --tls-cert-file "$pki/api.crt" --tls-private-key-file "$pki/api.key" --client-ca-file "$pki/ca.crt" --token-auth-file "$pki/tokens.csv" \
  --authorization-mode Node,RBAC --enable-admission-plugins NodeRestriction --allow-privileged --service-cluster-ip-range "$services" \
  --service-account-issuer https://kubernetes.default.svc --service-account-key-file "$pki/sa.key" --service-account-signing-key-file "$pki/sa.key" \
  --kubelet-preferred-address-types InternalIP --admission-control-config-file "$RUN/admission.yaml" \
  --feature-gates SizeBasedListCostEstimate=false      # which needs a newer etcd
wait_for 120 kc get --raw /readyz
daemon cp controller-manager kube-controller-manager --kubeconfig "$RUN/kcm.conf" --service-account-private-key-file "$pki/sa.key" \
  --root-ca-file "$pki/ca.crt" --use-service-account-credentials --leader-elect=false \
  ${CLUSTER_CIDR:+--allocate-node-cidrs --cluster-cidr "$CLUSTER_CIDR" --service-cluster-ip-range "$services"}
daemon cp scheduler kube-scheduler --kubeconfig "$RUN/scheduler.conf" --leader-elect=false

# Add this to config.yaml only while k3s has one server (docs/set-up/k3s.md). The + keeps the arguments that you have already.
kube-controller-manager-arg+: [leader-elect=false]
kube-scheduler-arg+: [leader-elect=false]
kube-cloud-controller-manager-arg+: [leader-elect=false]

# Turns off leader election. Add these lines to config.yaml only while k3s has a single server (docs/set-up/k3s.md).
# The + appends to any arguments that you have already set.
kube-controller-manager-arg+: [leader-elect=false]
kube-scheduler-arg+: [leader-elect=false]
kube-cloud-controller-manager-arg+: [leader-elect=false]

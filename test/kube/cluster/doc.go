// Package cluster runs a Kubernetes control plane on loopback, using a storage server that the caller has started.
// The control plane has kube-apiserver, and optionally kube-controller-manager, kube-scheduler and kwok, which simulates the kubelets.
//
// The package creates certificates, chooses free ports and keeps all files in one directory.
// `make kube-components` builds the programs.
package cluster

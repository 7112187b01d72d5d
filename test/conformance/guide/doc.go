// Package guide runs the sh blocks of docs/operate.md in order, as an operator would. The servers use the certificates
// and flags that kubeadm gives etcd. The package also starts the cluster of docs/cluster.md, follows the recipes that use a
// copy of a snapshot, and checks the manual's links.
package guide

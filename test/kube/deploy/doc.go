// Package deploy checks the files in deploy/kubeadm with kubeadm's own code.
package deploy

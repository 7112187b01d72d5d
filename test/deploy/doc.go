// Package deploy checks the files under deploy/ against the server. The server must serve the metrics that the alert rules and
// the dashboard use. It must accept the options of the systemd unit and the manifests, and notify systemd. With the build tag "image"
// (make test-release), the tests also run the programs of the container image. Tests that need kubeadm are in test/kube/deploy.
package deploy

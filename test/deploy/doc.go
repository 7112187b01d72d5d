// Package deploy checks that the files under deploy/ match the server:
//
//   - The server must serve the metrics that the alert rules and the dashboard use.
//   - The server must accept the options in the systemd unit and in the manifests.
//   - The server must notify systemd when it is ready.
//
// With the build tag "image" (make test-release), the tests also run the programs of the container image.
// Tests that need kubeadm are in test/kube/deploy.
package deploy

// Package deploy checks that the files under deploy/ match the server:
//
//   - The server must serve the metrics that the alert rules and the dashboard use.
//   - The server must accept the options in the systemd unit and in the manifests.
//   - The server must notify systemd when it is ready.
//   - A release must have all its files, and must be reproducible.
//
// With the build tag "image" (make test-release), the tests also read the image's archive with containerd and umoci, and run its programs.
// They install, upgrade and remove the .deb and the .rpm in a throwaway root.
// Tests that need kubeadm are in test/kube/deploy.
package deploy

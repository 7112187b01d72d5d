// Package chart tests the Helm chart in deploy/helm/keelson. The tests have the build tag "chart": make test-chart runs them.
//
// The tests named TestRender… need only helm and the repository's history. The others also need kubectl, and the cluster in KUBECONFIG:
//
//   - Each test has a namespace of its own, which enforces the restricted Pod Security level. It deletes the namespace at its end.
//   - A client writes all the time, and records what was acknowledged. After each step every server must have those keys.
//   - The cluster needs a default StorageClass, the chart's default image, and the images that the flags name.
//   - Postgres and the bucket run beside the test. So pods must reach the address from which the test reaches the API server.
package chart

// Package httpapi serves health, version, metrics, profiles and the JSON gateway over HTTP.
//
// Paths, status codes and bodies match etcd's, so existing probes, dashboards and scripts work.
// answers_test.go records the responses of a real etcd. There are three differences:
//   - /livez and /readyz sort their checks by name. etcd's order is random.
//   - WebSockets obey --cors. etcd accepts every origin.
//   - A client whose certificate has a common name may log in with a password. etcd rejects all its requests.
//
// The package must not know how health is determined or where a connection comes from.
// Each health check runs with a timeout. The package's only state is its metrics. The handlers may be used concurrently.
package httpapi

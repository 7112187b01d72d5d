// Package storage runs etcd or Keelson as a child process. The Kubernetes tests work with both servers. Running them on etcd shows
// whether the tests themselves are correct.
//
// The environment variable STORAGE_SERVER names the program. The default is .build/bin/keelson in the repository.
package storage

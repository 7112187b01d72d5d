// Package storage chooses etcd or Keelson for test/kit/launch. The Kubernetes tests work with both servers. Running them on etcd shows
// whether the tests themselves are correct.
//
// The environment variable STORAGE_SERVER names the program. The default is .build/bin/keelson in the repository.
// STORAGE_DATASTORE=postgres gives each server a new datastore in Postgres, unless its flags name one.
package storage

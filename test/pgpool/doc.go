// Package pgpool tests Keelson behind a real Pgpool-II, which `make pgpool` installs. `make test-pgpool` runs these tests.
package pgpool

package sqlite

import "fmt"

// checkVersion refuses an SQLite that lacks STRICT tables. It would report an intact database as damaged. A program has such a version
// only if it links the system's library. The arguments are the results of sqlite3.Version.
func checkVersion(name string, number int, _ string) error {
	if number < 3_037_000 {
		return fmt.Errorf("this binary uses SQLite %s, but Keelson needs 3.37.0 or later: update the library, or build without -tags libsqlite3", name)
	}
	return nil
}

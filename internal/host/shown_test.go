package host

import (
	"testing"

	"github.com/keelson-io/keelson/server/config"
)

// A slash that is not escaped moves the rest of a password into the path. libpq does not read "+" as a space.
func TestShownDatastoreWithDelimiters(t *testing.T) {
	for given, want := range map[string]string{
		"postgres://u:1/secret@h/db":            "(not shown)",
		"postgres://u@h/db?sslrootcert=a%20b.c": "postgres://u@h/db?sslrootcert=a%20b.c",
	} {
		o := config.Default()
		o.Datastore = given
		if got := shownDatastore(&o); got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	}
}

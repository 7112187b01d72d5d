package migrate

import (
	"fmt"
	"strings"
	"testing"
)

// FuzzPlace puts a password into a database's address, with any characters around it. No description or error may show the password.
func FuzzPlace(f *testing.F) {
	forms := []string{
		"postgres://user:%s@host:5432/db?datastore-name=a", "kine+postgres://user:%s@host/db", "kine+mysql://user:%s@tcp(host:3306)/db",
		"mysql://user:%s@host/db", "https://user:%s@host:2379", "user:%s@tcp(host)/db",
	}
	for i := range forms {
		f.Add(uint8(i), "a/", "?b#")
	}
	f.Fuzz(func(t *testing.T, form uint8, before, after string) {
		const password = "Hunter2Hunter2"
		text := fmt.Sprintf(forms[int(form)%len(forms)], before+password+after)
		if p, err := ParseTarget(text); strings.Contains(fmt.Sprint(p, err), password) {
			t.Errorf("%q is shown as %q, with error %v", text, p, err)
		}
	})
}

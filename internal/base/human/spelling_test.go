package human

import "testing"

func TestClosest(t *testing.T) {
	names := []string{"get", "key-file", "backup-keep", "backup-keep-for", "client-cert-auth"}
	for word, want := range map[string]string{
		"gte": "get", "ge": "get", "BACKUP_KEPP": "backup-keep", "backup-keep-fr": "backup-keep-for", "clientCertAuth": "client-cert-auth",
		"": "", "put": "", "log-file": "", "client-urls": "",
	} {
		if got := DidYouMean(word, names); got != want {
			t.Errorf("%q: got %q, want %q", word, got, want)
		}
	}
}

package resolve_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"testing"

	"filippo.io/age"

	"github.com/keelson-io/keelson/server/serverinfo"
	"github.com/keelson-io/keelson/test/kit/ports"
)

// The destination is encrypted, and has the backup of a second store.
func TestSettingsOfRunningServer(t *testing.T) {
	m := newMachine(t)
	key, err := age.GenerateHybridIdentity()
	m.must(err)
	m.write("key", key.String())
	flags := "--backup-to place --backup-continuous 1s --backup-identity-file key --backup-recipient " + key.Recipient().String()
	stop := func() {}
	for _, name := range []string{"former", "current"} {
		stop()
		stop = m.serve("http://"+ports.Address(t), "--data-dir "+name) // it would not begin beside the other's backup
		m.await("put /"+name+" v --local", 0)
		stop()
		stop = m.serve("http://"+ports.Address(t), flags+" --data-dir "+name)
		m.await("history / --local --from-backup", 0, "/"+name)
	}
	m.once("history / --local --from place", 0, "/current", "Timeline")
	m.once("history / --local", 0, "The log has all changes")
	m.once("history / --from-backup", 2, "needs --local")
	m.once("rewind / --to 2 --local --from-backup", 0)
	m.once("backup list --local", 0, "timeline")
	m.once("backup verify --local", 0, "equals the server")
	m.once("backup verify --local --checksums-only", 0, "does not prove")
	m.once("backup accept --local --timeline 9", 1, "timeline")
	m.once("backup heal --local", 0, "No server knows")
	m.once("at 99 --local", 1, "revision 2")
	m.once("restore --local --dry-run", 0, "1 key")
	m.once("restore --local --data-dir copy", 0, "1 key")
	m.once("backup --local", 0, ".age")
	for _, line := range []string{"check", "repair", "restore", "snapshot restore file"} {
		m.once(line+" --local", 1, "needs a stopped server", "--data-dir=/", "/current")
	}
	m.once("datastore accept --local", 1, "give --datastore")
	stop()
	m.once("check --local", 1, "No server runs", "replace --local with --data-dir")
}

// show creates the info file of a server that waits.
func (m *machine) show(settings *serverinfo.Settings) {
	file := new(serverinfo.File)
	m.must(file.Show(serverinfo.Info{Name: "a", Settings: settings}))
	m.Cleanup(file.Remove)
}

func TestOldServerIsPassedOver(t *testing.T) {
	m := newMachine(t)
	m.show(nil)
	m.once("member accept --local", 1, "before 0.6: use that release's binary")
}

// newPod returns a machine whose server has the root directory "pod/root", and the variables in "pod/environ".
func newPod(t *testing.T) *machine {
	m := newMachine(t)
	m.proc = t.TempDir()
	dir := fmt.Sprint(m.proc, "/", os.Getpid())
	m.must(os.MkdirAll(dir+"/root", 0o700))
	m.must(os.Symlink(dir, "pod"))
	for _, name := range []string{"fd", "status", "ns"} {
		m.must(os.Symlink("/proc/self/"+name, "pod/"+name))
	}
	return m
}

func TestBucketOfPod(t *testing.T) {
	// The bucket refuses each request, and quotes its key.
	bucket := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		key, _, _ := strings.Cut(r.Header.Get("Authorization"), "/")
		w.WriteHeader(http.StatusForbidden)
		fmt.Fprintf(w, "<Error><Code>AccessDenied</Code><Message>%s</Message></Error>", key)
	}))
	defer bucket.Close()
	forwarded := httptest.NewServer(bucket.Config.Handler)
	defer forwarded.Close()
	const profile = "[default]\naws_secret_access_key=s\naws_access_key_id="
	for name, c := range map[string]struct{ file, variables, flags, want string }{
		"its file":               {profile + "FILE", "", "", "Credential=FILE"},
		"its variables":          {"", "AWS_ACCESS_KEY_ID=VARIABLE\x00AWS_SECRET_ACCESS_KEY=s", "", "Credential=VARIABLE"},
		"the flag wins":          {profile + "FILE", "", "--backup-s3-credentials-file .aws/credentials", "Credential=MINE"},
		"not the caller's home":  {"", "", "", "no credentials"},
		"the bucket is named":    {profile + "FILE", "", "--from s3://bucket/other", "Credential=FILE"},
		"another bucket":         {profile + "FILE", "", "--from s3://other --backup-s3-region r --backup-s3-endpoint " + bucket.URL, "Credential=MINE"},
		"another service":        {profile + "FILE", "", "--from s3://bucket --backup-s3-region r --backup-s3-endpoint " + forwarded.URL, "Credential=MINE"},
		"another way to its own": {profile + "FILE", "", "--backup-s3-endpoint " + forwarded.URL, "Credential=FILE"},
		"a bad file":             {"[default]\n", "", "", "credentials file /credentials"},
		"a program":              {"[default]\nCredential_Process=true", "", "", "has credential_process"},
	} {
		t.Run(name, func(t *testing.T) {
			m := newPod(t)
			m.environ = []string{"HOME=.", "AWS_EC2_METADATA_DISABLED=true"}
			m.must(os.Mkdir(".aws", 0o700))
			m.write(".aws/credentials", profile+"MINE")
			m.write("pod/environ", "AWS_EC2_METADATA_DISABLED=true\x00"+c.variables)
			b := serverinfo.Backup{Bucket: "bucket", Endpoint: bucket.URL, Region: "r"}
			if c.file != "" {
				b.CredentialsFile = "/credentials"
				m.write("pod/root/credentials", c.file)
			}
			m.show(&serverinfo.Settings{Backup: b})
			m.once("backup list --local "+c.flags, 1, c.want)
		})
	}
}

func TestBucketOfPodWithOddPrefix(t *testing.T) {
	bucket := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		region := strings.Split(r.Header.Get("Authorization"), "/")[2]
		w.WriteHeader(http.StatusForbidden)
		fmt.Fprintf(w, "<Error><Code>AccessDenied</Code><Message>asked for %s in %s</Message></Error>", r.URL.Query().Get("prefix"), region)
	}))
	defer bucket.Close()
	for _, prefix := range []string{"a?b", "a@b"} {
		t.Run(prefix, func(t *testing.T) {
			m := newPod(t)
			m.environ = []string{"HOME=.", "AWS_EC2_METADATA_DISABLED=true"}
			m.write("pod/environ", "AWS_EC2_METADATA_DISABLED=true\x00AWS_ACCESS_KEY_ID=id\x00AWS_SECRET_ACCESS_KEY=s")
			m.show(&serverinfo.Settings{Backup: serverinfo.Backup{Bucket: "backups", Prefix: prefix, Endpoint: bucket.URL, Region: "north"}})
			// The flag keeps the test on this machine if the server's settings are lost.
			m.once("backup list --local --backup-s3-endpoint "+bucket.URL, 1, "asked for "+prefix+"/continuous/ in north")
		})
	}
}

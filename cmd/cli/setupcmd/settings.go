package setupcmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"sigs.k8s.io/yaml"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/standby"
	"github.com/keelson-io/keelson/server/config"
)

// settingsFile is the future keelson.yaml.
type settingsFile struct {
	lines []located
}

// located is a text that names files of secrets. The checks find those files at other paths than the server.
type located func(at locator) string

// locator returns the path of a secret's file, by its name.
type locator func(name string) string

func inDirectory(dir string) locator {
	return func(name string) string { return filepath.Join(dir, name) }
}

func fixed(text string) located { return func(locator) string { return text } }

func secretPath(name string) located {
	return func(at locator) string { return at(name) }
}

// comment adds a line of comment. Text from the user must go through strconv.Quote.
func (f *settingsFile) comment(text string) { f.lines = append(f.lines, fixed("# "+text)) }

func (f *settingsFile) section(comment string) {
	f.lines = append(f.lines, fixed(""))
	f.comment(comment)
}

// set adds a setting. The value is a string, a located, a []string, a bool or an integer.
func (f *settingsFile) set(key string, value any) {
	f.lines = append(f.lines, func(at locator) string {
		switch v := value.(type) {
		case string:
			return key + ": " + asText(v)
		case located:
			return key + ": " + asText(v(at))
		case []string:
			items := make([]string, len(v))
			for i := range v {
				items[i] = strconv.Quote(v[i])
			}
			return key + ": [" + strings.Join(items, ", ") + "]"
		}
		return fmt.Sprintf("%s: %v", key, value)
	})
}

// text returns the file for a server whose secrets are in dir.
func (f *settingsFile) text(dir string) string { return f.textAt(inDirectory(dir)) }

func (f *settingsFile) textAt(at locator) string {
	var b strings.Builder
	for _, line := range f.lines {
		b.WriteString(line(at) + "\n")
	}
	return b.String()
}

var plainText = regexp.MustCompile(`^[A-Za-z0-9/][\w./:@=\[\]-]*$`)

// asText returns YAML for a string. It has quotes unless the parser reads the bare word as that string: "no" and "1e3" need them.
func asText(text string) string {
	if plainText.MatchString(text) {
		if read, err := yaml.YAMLToJSON([]byte("k: " + text)); err == nil && string(read) == `{"k":"`+text+`"}` {
			return text
		}
	}
	return strconv.Quote(text) // YAML has all of Go's escapes
}

const maxSecret = 1 << 20

// secretNames has the names of the files in the directory of the settings, by the settings and parameters that name them.
var secretNames = map[string]string{
	config.BucketCredentials: "s3-credentials",
	config.BucketCA:          "s3-ca.crt",
	config.BackupIdentity:    "backup-identity",
	config.RootPassword:      "root-password",
	config.StandbyCA:         "standby-ca.crt",
	config.StandbyCert:       "standby.crt",
	config.StandbyKey:        "standby.key",
	config.JWTPublicKey:      "jwt.pub",
	config.JWTPrivateKey:     "jwt.key",

	passwordKey:   "datastore-password",
	"sslrootcert": "datastore-ca.crt",
	"sslcert":     "datastore-client.crt",
	"sslkey":      "datastore-client.key",
	"sslcrl":      "datastore.crl",
}

// addSecret plans a file for the service, and returns its path.
func (s *setup) addSecret(key string, content []byte) located {
	s.secrets[secretNames[key]] = content
	return secretPath(secretNames[key])
}

// shareFile returns the path at which the service finds a file of the caller. That is a copy, unless the service can read the original.
func (s *setup) shareFile(key, path string) (located, error) {
	path, err := filepath.Abs(path)
	if err != nil {
		return nil, err
	}
	if s.serviceCanRead(path) {
		if !disk.PathWithin(path, s.place.SettingsDir) {
			s.p.Note("The server reads " + path + " at each start, so keep that file there.")
		}
		return fixed(path), nil
	}
	content, err := readLimited(path, maxSecret)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", key, err)
	}
	if target := filepath.Join(s.place.SettingsDir, secretNames[key]); target != path {
		s.p.Note(fmt.Sprintf("The service may be unable to read %s, so it gets a copy: %s.", path, target))
	}
	return s.addSecret(key, content), nil
}

// setFile adds a setting that names a file, unless the path is empty.
func (s *setup) setFile(key, path string) error {
	if path == "" {
		return nil
	}
	shared, err := s.shareFile(key, path)
	if err == nil {
		s.file.set(key, shared)
	}
	return err
}

func readLimited(path string, limit int64) ([]byte, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	content, err := io.ReadAll(io.LimitReader(f, limit+1))
	if int64(len(content)) > limit {
		return nil, fmt.Errorf("%s has more than %d bytes, so it is the wrong file", path, limit)
	}
	return content, err
}

// useCallerKeys gives the service the caller's credentials for the bucket of d. If there are none, the service may have its own.
func (s *setup) useCallerKeys(ctx context.Context, d destination.Destination) error {
	keys, err := d.WithGetenv(s.p.Getenv).ExportCredentials(ctx)
	if keys == nil {
		return err
	}
	path := s.addSecret(config.BucketCredentials, keys)
	s.file.set(config.BucketCredentials, path)
	s.p.Note("The server gets your keys for the bucket, in " + path(inDirectory(s.place.SettingsDir)) + ".")
	return nil
}

// loadSettings checks the planned file as the server will, and sets s.staged and s.opts.
func (s *setup) loadSettings() (err error) {
	for name, content := range s.secrets {
		if s.staged[name], err = s.stage(content); err != nil {
			return err
		}
	}
	_, warnings, err := s.load(inDirectory(s.place.SettingsDir))
	if err != nil {
		return fmt.Errorf("the server would not start with these settings: %w", err)
	}
	for _, w := range warnings {
		if w.Flag != "name" {
			s.p.Warn(w.Flag, w.Text)
		}
	}
	s.opts, _, err = s.load(func(name string) string { return s.staged[name] })
	return err
}

func (s *setup) load(at locator) (config.Options, []config.Warning, error) {
	path, err := s.stage([]byte(s.file.textAt(at)))
	if err != nil {
		return config.Options{}, nil, err
	}
	return config.Load(config.Input{Args: []string{"--config-file", path}, Machine: s.p.Machine})
}

// stage returns a path at which this process can read content until close, also as the service's user. The file loses its name before
// it gets the content, so it ends with the process.
func (s *setup) stage(content []byte) (path string, _ error) {
	f, err := os.CreateTemp("", "keelson-setup-")
	if err != nil {
		return "", err
	}
	s.open = append(s.open, f)
	if err := os.Remove(f.Name()); err != nil {
		return "", err
	}
	_, err = f.Write(content)
	return fmt.Sprint("/proc/self/fd/", f.Fd()), errors.Join(err, f.Chown(s.service.uid, -1))
}

// finalPath returns where the server finds a file that s.opts names.
func (s *setup) finalPath(path string) string {
	for name, staged := range s.staged {
		if path == staged {
			return filepath.Join(s.place.SettingsDir, name)
		}
	}
	return path
}

// checkText refuses what YAML cannot hold.
func checkText(texts ...string) error {
	for _, text := range texts {
		if !utf8.ValidString(text) {
			return command.UsageError("an argument or a path is not valid UTF-8, so it cannot be written to the settings file")
		}
	}
	return nil
}

// The code below gives the new server the limits of its source. With lower ones, a large object could never be updated again, and a large
// store would refuse all writes. A backup that the server continues keeps its retention too.

// limitsHeading begins the last section of the settings.
const limitsHeading = "\n# The source needs these limits, which are above the defaults.\n"

// limits are what the checks have learned of the source. 0 means that a limit is unknown, and a negative quota that there is none.
type limits struct{ requestBytes, txnOps, quota int64 }

// fit chooses the unknown limits so that they hold the source's data, with room to grow. Files do not record their server's limits.
func (l *limits) fit(largest, total int64) {
	const requestOverhead = 1 << 10 // a transaction repeats the key
	if l.requestBytes == 0 && largest+requestOverhead > int64(config.Default().MaxRequestBytes) {
		l.requestBytes = 2 * largest
	}
	if l.quota == 0 {
		l.quota = total + total/2
	}
}

// askForLimits does not fail, because a proxy may hide the limits of a source whose data can be copied.
func (c *initCommand) askForLimits(ctx context.Context, o etcdclient.Options) {
	found, err := standby.SettingsOf(ctx, o)
	if err != nil {
		c.p.Note(fmt.Sprintf("The source does not tell its limits: %v.", err))
	}
	c.limits = limits{found.GetMaxRequestBytes(), found.GetMaxTxnOps(), found.GetQuotaBytes()}
	if err == nil && found.QuotaBytes != nil && c.limits.quota == 0 { // Keelson reports the lack of a quota as 0
		c.limits.quota = -1
	}
}

// describeLimits adds the limits that are above the defaults to the settings. A repeated run has them from the earlier one.
func (c *initCommand) describeLimits() {
	usual := config.Default()
	usual.EnsureDefaults()
	var lines []string
	add := func(key string, value, usual int64) {
		if value > usual || value < 0 {
			lines = append(lines, fmt.Sprint(key, ": ", value))
		}
	}
	add("max-request-bytes", c.limits.requestBytes, int64(usual.MaxRequestBytes))
	add("max-txn-ops", c.limits.txnOps, int64(usual.MaxTxnOps))
	add("quota-backend-bytes", c.limits.quota, usual.QuotaBackendBytes)
	if len(lines) > 0 && !c.earlier.exists {
		c.p.Note("The server gets the limits that its source needs: " + strings.Join(lines, ", ") + ".")
		c.file.lines = append(c.file.lines, fixed(limitsHeading+strings.Join(lines, "\n")))
	}
}

// usualKeepDays is the retention of a new backup.
const usualKeepDays = 30

// describeRetention adds backup-keep-for to the settings. A repeated run has the value from the earlier one.
func (s *setup) describeRetention() {
	const key = "backup-keep-for: "
	s.keepFor = fmt.Sprint(usualKeepDays, "d")
	if _, rest, found := strings.Cut(s.earlier.text, "\n"+key); found {
		s.keepFor, _, _ = strings.Cut(rest, "\n")
	}
	s.file.lines = append(s.file.lines, func(locator) string { return key + s.keepFor })
}

// keepRetention takes over a longer retention from the last server of a backup. The new server would otherwise delete backups early.
func (s *setup) keepRetention(store *archive.StoreBackup) {
	if len(store.Timelines) == 0 || s.earlier.exists {
		return
	}
	if last, known := store.Timelines[0].Settings(); known && last.Outlasts(usualKeepDays*24*time.Hour) {
		s.keepFor = last.KeepFor.String() + " # as the last server of this backup had it. 0s keeps everything"
	}
}

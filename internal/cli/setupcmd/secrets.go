package setupcmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"unicode/utf8"

	"github.com/keelson-io/keelson/internal/backup/destination"
	"github.com/keelson-io/keelson/internal/base/mounts"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cluster/sharedsettings"
	"github.com/keelson-io/keelson/server/config"
)

const maxSecret = 1 << 20

// secretNames has the names of the files in the directory of the settings, by the settings and parameters that name them.
var secretNames = map[string]string{
	sharedsettings.BucketCredentials: "s3-credentials",
	sharedsettings.BucketCA:          "s3-ca.crt",
	sharedsettings.BackupIdentity:    "backup-identity",
	sharedsettings.RootPassword:      "root-password",
	sharedsettings.StandbyCA:         "standby-ca.crt",
	sharedsettings.StandbyCert:       "standby.crt",
	sharedsettings.StandbyKey:        "standby.key",
	sharedsettings.JWTPublicKey:      "jwt.pub",
	sharedsettings.JWTPrivateKey:     "jwt.key",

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
		if !mounts.Within(path, s.place.SettingsDir) {
			s.p.Note("The server reads " + path + " at each start, so keep that file there.")
		}
		return fixed(path), nil
	}
	content, err := readLimited(path, maxSecret)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", key, err)
	}
	if target := filepath.Join(s.place.SettingsDir, secretNames[key]); target != path {
		s.p.Note(fmt.Sprintf("The service cannot read %s, so it gets a copy: %s.", path, target))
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
	path := s.addSecret(sharedsettings.BucketCredentials, keys)
	s.file.set(sharedsettings.BucketCredentials, path)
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

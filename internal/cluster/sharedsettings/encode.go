package sharedsettings

import (
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/backup/destination"
	"github.com/keelson-io/keelson/internal/base/text"
	"github.com/keelson-io/keelson/server/config"
)

const (
	version = 1
	// maxFile limits each file.
	maxFile = 512 << 10
)

type message struct {
	Version int                        `json:"version"`
	Values  map[string]json.RawMessage `json:"values"`
	Files   map[string][]byte          `json:"files,omitempty"`
}

// Encode returns the shared settings of a running member. They have secrets. getenv looks up the member's variables.
//
// Credentials for a bucket stay behind if they depend on the member's machine, or are in its variables. The newcomer needs its own then.
func Encode(o config.Options, getenv func(string) string) ([]byte, error) {
	paths, err := makePortable(&o, getenv)
	if err != nil {
		return nil, err
	}
	m := message{Version: version, Values: map[string]json.RawMessage{}, Files: map[string][]byte{}}
	usual := config.Default()
	usual.EnsureDefaults()
	values, defaults := fieldsOf(&o), fieldsOf(&usual)
	for _, key := range shared {
		value := asInFile(values[key])
		if reflect.DeepEqual(value, asInFile(defaults[key])) {
			continue
		}
		if m.Values[key], err = json.Marshal(value); err != nil {
			return nil, err
		}
	}
	for key, path := range paths {
		if path == "" {
			continue
		}
		data, err := readFile(path)
		if err != nil {
			return nil, fmt.Errorf("read the member's %s, which a new machine needs: %w", key, err)
		}
		if key != BucketCredentials || !usesMachine(data) {
			m.Files[key] = data
		}
	}
	return json.Marshal(m)
}

// makePortable changes the options to mean the same on another machine. It returns the paths of their files, by the keys of FileKeys.
func makePortable(o *config.Options, getenv func(string) string) (paths map[string]string, err error) {
	backups := o.BackupDestination()
	witness, err := o.WitnessDestination()
	if err != nil {
		return nil, err
	}
	o.BackupTo = backups.Absolute().Setting()
	o.Witness = cmp.Or(witness.Absolute().Dir(), o.Witness)
	if d, ok := destination.FirstS3(backups, witness); ok {
		o.BackupS3 = d.WithGetenv(getenv).Pinned().Access().S3
	}
	s3 := o.BackupS3
	paths = map[string]string{
		BucketCA: s3.CAFile, BackupIdentity: o.BackupIdentityFile, RootPassword: o.InitialRootPasswordFile,
		StandbyCA: o.StandbyCAFile, StandbyCert: o.StandbyCertFile, StandbyKey: o.StandbyKeyFile,
	}
	if getenv("AWS_PROFILE") == "" { // the newcomer would read another profile
		paths[BucketCredentials] = s3.CredentialsFile
	}
	options := strings.Split(o.AuthToken, ",")
	o.AuthToken = strings.Join(slices.DeleteFunc(options, func(option string) bool {
		name, value, _ := strings.Cut(option, "=")
		if name == JWTPublicKey || name == JWTPrivateKey {
			paths[name] = value
		}
		return !isPlainTokenOption(option)
	}), ",")
	return paths, nil
}

func isPlainTokenOption(option string) bool {
	name, _, _ := strings.Cut(option, "=")
	return option == "simple" || option == "jwt" || name == "sign-method" || name == "ttl"
}

// usesMachine reports whether a credentials file of AWS may run a program, or read another file.
func usesMachine(credentials []byte) bool {
	lower := strings.ToLower(text.Decode(credentials))
	return slices.ContainsFunc([]string{"credential_process", "web_identity_token_file", "sso_role_name", "login_session"}, func(setting string) bool {
		return strings.Contains(lower, setting)
	})
}

// fieldsOf returns the fields by their keys in a configuration file.
func fieldsOf(o *config.Options) map[string]any {
	fields := map[string]any{}
	for key, value := range o.Fields() {
		fields[key] = value.Interface()
	}
	return fields
}

// asInFile returns the form that a configuration file has for a value.
func asInFile(value any) any {
	const day = 24 * time.Hour
	switch v := value.(type) {
	case time.Duration:
		if v > 0 && v%day == 0 {
			return fmt.Sprintf("%dd", v/day)
		}
		return v.String()
	case fmt.Stringer:
		return v.String()
	case []string:
		return append([]string{}, v...)
	}
	return value
}

func readFile(path string) ([]byte, error) {
	if info, err := os.Stat(path); err == nil && !info.Mode().IsRegular() { // a pipe would block, or be empty by now
		return nil, fmt.Errorf("%s is not a regular file", path)
	}
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	data, err := io.ReadAll(io.LimitReader(f, maxFile+1))
	if len(data) > maxFile {
		return nil, fmt.Errorf("%s is larger than %d KiB", path, maxFile>>10)
	}
	return data, err
}

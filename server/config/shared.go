package config

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/server/settings"
)

// The keys of Settings.Files. Most are the keys of the options that name the files. The two for JWT are parts of auth-token.
const (
	BucketCredentials = "backup-s3-credentials-file"
	BucketCA          = "backup-s3-trusted-ca-file"
	BackupIdentity    = "backup-identity-file"
	RootPassword      = "initial-root-password-file"
	StandbyCA         = "standby-cacert"
	StandbyCert       = "standby-cert"
	StandbyKey        = "standby-key"
	JWTPublicKey      = "pub-key"
	JWTPrivateKey     = "priv-key"
)

// This file carries the settings that all members of a cluster share, from a member to a machine that joins. It must not know how they
// travel, or where the newcomer keeps them.
//
//   - Each option is either shared or the machine's own. A test fails for an option that is neither.
//   - Only options that differ from their defaults travel. So a later release can change a default for all members.
//   - A file travels as its content. Its path stays behind.
//   - DecodeShared trusts nothing. It refuses unknown keys, the machine's own, and all that would make the newcomer run a program or send one
//     of its files. It returns no path for the newcomer to write to: the directories of the backup and the witness must exist there.
//
// # Format, version 1
//
// One JSON object with "version", "values" and "files". The values are those of a configuration file. The files are in base64, by the
// keys of SharedFileKeys. A new option needs no new version: an older newcomer refuses its key.
//
// The package has no state.

// SharedFileKeys lists the keys of Settings.Files.
var SharedFileKeys = []string{BucketCredentials, BucketCA, BackupIdentity, RootPassword, StandbyCA, StandbyCert, StandbyKey, JWTPublicKey, JWTPrivateKey}

// shared lists the options that travel as values, in the order of the newcomer's file.
var shared = slices.Concat(strings.Fields(`
	witness standby-of
	backup-to backup-continuous backup-schedule backup-keep backup-keep-for restore-if-empty backup-store backup-recipient backup-unencrypted
	backup-s3-endpoint backup-s3-region backup-s3-addressing backup-s3-sse backup-s3-sse-kms-key-id`),
	sharedOfStore(),
	strings.Fields(`
	cipher-suites tls-min-version tls-max-version cors host-whitelist
	bootstrap-defrag-threshold-megabytes enable-grpc-gateway auth-token auth-token-ttl enable-pprof metrics
	enable-distributed-tracing distributed-tracing-address distributed-tracing-service-name distributed-tracing-sampling-rate
	log-level log-format feature-gates`))

// sharedOfStore returns the keys of package settings. All members need the same, except for those that concern one disk or one start.
func sharedOfStore() (keys []string) {
	own := strings.Fields("sync sync-interval sync-relaxed-prefixes no-direct-io force-new-cluster force-new-cluster-bump-revision")
	for key := range fieldsOf(reflect.ValueOf(settings.Store{})) {
		if !slices.Contains(own, key) {
			keys = append(keys, key)
		}
	}
	return keys
}

const (
	sharedVersion = 1
	// maxFile limits each file.
	maxFile = 512 << 10
)

type message struct {
	Version int                        `json:"version"`
	Values  map[string]json.RawMessage `json:"values"`
	Files   map[string][]byte          `json:"files,omitempty"`
}

// EncodeShared returns the shared settings of a running member. They have secrets. getenv looks up the member's variables.
//
// Credentials for a bucket stay behind if they depend on the member's machine, or are in its variables. The newcomer needs its own then.
func EncodeShared(o Options, getenv func(string) string) ([]byte, error) {
	paths, err := makePortable(&o, getenv)
	if err != nil {
		return nil, err
	}
	m := message{Version: sharedVersion, Values: map[string]json.RawMessage{}, Files: map[string][]byte{}}
	usual := Default()
	usual.EnsureDefaults()
	values, defaults := sharedFieldsOf(&o), sharedFieldsOf(&usual)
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

// makePortable changes the options to mean the same on another machine. It returns the paths of their files, by the keys of SharedFileKeys.
func makePortable(o *Options, getenv func(string) string) (paths map[string]string, err error) {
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
	lower := strings.ToLower(human.DecodeText(credentials))
	return slices.ContainsFunc([]string{"credential_process", "web_identity_token_file", "sso_role_name", "login_session"}, func(setting string) bool {
		return strings.Contains(lower, setting)
	})
}

// sharedFieldsOf returns the fields by their keys in a configuration file.
func sharedFieldsOf(o *Options) map[string]any {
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

// Shared is what a newcomer has got.
type Shared struct {
	// Values is in a fixed order. The value of auth-token lacks the keys of JWT, which are in Files.
	Values []SharedValue
	// Files has the contents of files, by the keys of SharedFileKeys.
	Files map[string][]byte
}

// SharedValue is a line of a configuration file.
type SharedValue struct {
	Key string
	// SharedValue is a string, a []string, a bool or an integer.
	Value any
}

const upgrade = "install the cluster's release of Keelson on this machine"

// DecodeShared reads the result of Encode, and trusts nothing in it. Its errors show no value, because that may be a secret.
func DecodeShared(data []byte) (Shared, error) {
	var m message
	switch err := json.Unmarshal(data, &m); {
	case m.Version > sharedVersion:
		return Shared{}, fmt.Errorf("the member's settings have the format %d, which is too new: %s", m.Version, upgrade)
	case err != nil || m.Version != sharedVersion:
		return Shared{}, errors.New("the member's settings cannot be read: " + upgrade)
	}
	for _, key := range slices.Sorted(maps.Keys(m.Values)) {
		if !slices.Contains(shared, key) {
			return Shared{}, fmt.Errorf("the member has sent the setting %.60q, which this release does not share: %s", key, upgrade)
		}
	}
	for key, content := range m.Files {
		switch {
		case !slices.Contains(SharedFileKeys, key):
			return Shared{}, fmt.Errorf("the member has sent the file %.60q, which this release does not share: %s", key, upgrade)
		case len(content) > maxFile:
			return Shared{}, fmt.Errorf("the member's %s is larger than %d KiB: correct it there", key, maxFile>>10)
		case key == BucketCredentials && usesMachine(content):
			return Shared{}, errors.New("the member's credentials for the bucket would run a program or read a file of this machine: give it plain keys")
		}
	}
	s := Shared{Files: m.Files}
	fields := sharedFieldsOf(new(Options))
	for _, key := range shared {
		raw, ok := m.Values[key]
		if !ok {
			continue
		}
		into := reflect.New(reflect.TypeOf(asInFile(fields[key])))
		if json.Unmarshal(raw, into.Interface()) != nil || !isAllowed(key, into.Elem().Interface()) {
			return Shared{}, fmt.Errorf("the member has sent an invalid value for %s: correct it there", key)
		}
		s.Values = append(s.Values, SharedValue{key, into.Elem().Interface()})
	}
	return s, nil
}

func isAllowed(key string, value any) bool {
	text, _ := value.(string)
	switch key {
	case "backup-to", "witness":
		return destination.IsURL(text) || filepath.IsAbs(text)
	case "auth-token":
		return text == "" || !slices.ContainsFunc(strings.Split(text, ","), func(option string) bool { return !isPlainTokenOption(option) })
	}
	return true
}

package sharedsettings

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"reflect"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/backup/destination"
	"github.com/keelson-io/keelson/server/config"
)

// Settings is what a newcomer has got.
type Settings struct {
	// Values is in a fixed order. The value of auth-token lacks the keys of JWT, which are in Files.
	Values []Value
	// Files has the contents of files, by the keys of FileKeys.
	Files map[string][]byte
}

// Value is a line of a configuration file.
type Value struct {
	Key string
	// Value is a string, a []string, a bool or an integer.
	Value any
}

const upgrade = "install the cluster's release of Keelson on this machine"

// Decode reads the result of Encode, and trusts nothing in it. Its errors show no value, because that may be a secret.
func Decode(data []byte) (Settings, error) {
	var m message
	switch err := json.Unmarshal(data, &m); {
	case m.Version > version:
		return Settings{}, fmt.Errorf("the member's settings have the format %d, which is too new: %s", m.Version, upgrade)
	case err != nil || m.Version != version:
		return Settings{}, errors.New("the member's settings cannot be read: " + upgrade)
	}
	for _, key := range slices.Sorted(maps.Keys(m.Values)) {
		if !slices.Contains(shared, key) {
			return Settings{}, fmt.Errorf("the member has sent the setting %.60q, which this release does not share: %s", key, upgrade)
		}
	}
	for key, content := range m.Files {
		switch {
		case !slices.Contains(FileKeys, key):
			return Settings{}, fmt.Errorf("the member has sent the file %.60q, which this release does not share: %s", key, upgrade)
		case len(content) > maxFile:
			return Settings{}, fmt.Errorf("the member's %s is larger than %d KiB: correct it there", key, maxFile>>10)
		case key == BucketCredentials && usesMachine(content):
			return Settings{}, errors.New("the member's credentials for the bucket would run a program or read a file of this machine: give it plain keys")
		}
	}
	s := Settings{Files: m.Files}
	fields := fieldsOf(new(config.Options))
	for _, key := range shared {
		raw, ok := m.Values[key]
		if !ok {
			continue
		}
		into := reflect.New(reflect.TypeOf(asInFile(fields[key])))
		if json.Unmarshal(raw, into.Interface()) != nil || !isAllowed(key, into.Elem().Interface()) {
			return Settings{}, fmt.Errorf("the member has sent an invalid value for %s: correct it there", key)
		}
		s.Values = append(s.Values, Value{key, into.Elem().Interface()})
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

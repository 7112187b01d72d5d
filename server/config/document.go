package config

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"sigs.k8s.io/yaml"
)

// document is a configuration file with undecoded values. Its keys are in lower case.
type document map[string]json.RawMessage

var (
	errNotAMapping = errors.New("expected a mapping of keys to values, such as \"name: m1\", with a space after each colon")
	errTab         = errors.New("YAML is indented with spaces, not with tabs")
	errNoBreak     = errors.New("the file has a no-break space (U+00A0), as text from a web page often does: replace it with a space")
	errFence       = errors.New("the file begins with Markdown's ```: remove that line, and the one at the end")
	errEncoding    = errors.New("the file is not text in UTF-8: save it as UTF-8")
)

// parseDocument parses YAML, which includes JSON. A byte-order mark selects UTF-8 or UTF-16.
func parseDocument(data []byte) (document, []Warning, error) {
	plain, err := yaml.YAMLToJSON(data)
	if err != nil {
		if why := explain(data, err); why != nil {
			err = fmt.Errorf("%w: %w", err, why)
		}
		return nil, nil, err
	}
	raw := document{}
	if err := json.Unmarshal(plain, &raw); err != nil {
		return nil, nil, errNotAMapping
	}
	warnings := duplicates(data)
	doc := document{}
	used := map[string]string{} // the spelling that counts: the one in lower case, or else the last in ASCII order
	for _, key := range slices.Backward(slices.Sorted(maps.Keys(raw))) {
		lower := strings.ToLower(key)
		if _, has := raw[lower]; has {
			used[lower] = lower
		} else if used[lower] == "" {
			used[lower] = key
		}
		if used[lower] != key {
			warnings = append(warnings, Warning{key, "ignored: the configuration file has " + used[lower] + " too"})
			continue
		}
		doc[lower] = raw[key]
	}
	return doc, warnings, nil
}

// explain returns a clearer cause for a YAML parser error. It returns nil if it does not recognize the error.
func explain(data []byte, err error) error {
	marked := bytes.HasPrefix(data, []byte("\xff\xfe")) || bytes.HasPrefix(data, []byte("\xfe\xff"))
	switch {
	case !marked && (!utf8.Valid(data) || bytes.IndexByte(data, 0) >= 0):
		return errEncoding
	case strings.Contains(err.Error(), "cannot start any token") && bytes.IndexByte(data, '\t') >= 0:
		return errTab
	case bytes.Contains(data, []byte("\u00a0")):
		return errNoBreak
	case bytes.HasPrefix(bytes.TrimSpace(data), []byte("```")):
		return errFence
	}
	return nil
}

var duplicateKey = regexp.MustCompile(`line (\d+): key "(.*?)" already set in map`)

// duplicates returns a warning for each repeated key. etcd uses the key's last value without a warning.
func duplicates(data []byte) []Warning {
	_, err := yaml.YAMLToJSONStrict(data)
	if err == nil {
		return nil
	}
	var warnings []Warning
	for _, m := range duplicateKey.FindAllStringSubmatch(err.Error(), -1) {
		warnings = append(warnings, Warning{m[2], "the configuration file has this key twice; the last one is used: line " + m[1]})
	}
	return warnings
}

// read decodes the document into o.
func (doc document) read(o *Options) error {
	for field, value := range reflect.ValueOf(o).Elem().Fields() {
		if !field.IsExported() {
			continue
		}
		if err := doc.value(field.Tag.Get("json"), value.Addr().Interface()); err != nil {
			return err
		}
	}
	return nil
}

// value decodes the value of key, as readValue does. It does nothing if key is missing or null.
func (doc document) value(key string, into any) error {
	raw, ok := doc[key]
	if !ok || string(raw) == "null" {
		return nil
	}
	return readValue(key, raw, into)
}

// readValue decodes raw like json.Unmarshal, but also accepts durations such as "5s". An error names the key and the expected format.
func readValue(key string, raw json.RawMessage, into any) error {
	if d, ok := into.(*time.Duration); ok {
		into = (*duration)(d)
	}
	err := json.Unmarshal(raw, into)
	if err == nil {
		return nil
	}
	wrong, ok := errors.AsType[*json.UnmarshalTypeError](err)
	if !ok {
		return fmt.Errorf("%s: %w", key, err)
	}
	for part := range strings.SplitSeq(wrong.Field, ".") {
		if strings.Trim(part, "0123456789") != "" { // a number is a position in a list, and no key
			key += "." + part
		}
	}
	if wrong.Type.Kind() == reflect.String && (wrong.Value == "object" || wrong.Value == "array") {
		return fmt.Errorf("%s: expected %s, but found %s", key, textOf(key, into), found(wrong.Value))
	}
	return fmt.Errorf("%s: expected %s, but found %s", key, expected(wrong.Type), found(wrong.Value))
}

// textOf describes the string format that key requires, for an error message.
func textOf(key string, into any) string {
	switch into.(type) {
	case *URLs, *List:
		return "text with commas between the values"
	case *Gates:
		return "text with name=value pairs, separated by commas"
	}
	switch key {
	case "initial-cluster":
		return "text with name=URL pairs, separated by commas"
	case "log-rotation-config-json":
		return `text with JSON in single quotes, such as '{"maxsize": 100}'`
	}
	return "text"
}

// found describes the actual JSON type of a value, for an error message.
func found(value string) string {
	if form := map[string]string{"object": "a mapping", "array": "a list", "number": "a number", "string": "text", "bool": "true or false"}[value]; form != "" {
		return form
	}
	return "the " + value // such as "number 1.5"
}

// expected describes the required type of a value, for an error message.
func expected(t reflect.Type) string {
	switch t.Kind() {
	case reflect.String:
		return "text in quotes"
	case reflect.Bool:
		return "true or false, without quotes"
	case reflect.Slice:
		return "a list such as [a, b]"
	case reflect.Struct, reflect.Map:
		return "a mapping of keys to values"
	case reflect.Uint, reflect.Uint32, reflect.Uint64:
		return "a whole number that is not negative, without quotes or a unit"
	}
	if t == reflect.TypeFor[time.Duration]() {
		return "a duration such as 1h30m, or a whole number of nanoseconds"
	}
	return "a whole number, without quotes or a unit"
}

package config

import (
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"maps"
	"reflect"
	"slices"
	"strings"
	"time"

	"sigs.k8s.io/yaml"
)

// document is a configuration file with undecoded values. Its keys are in lower case.
type document map[string]json.RawMessage

var errNotAMapping = errors.New("expected a mapping of keys to values, such as \"name: m1\", with a space after each colon")

// parseDocument parses YAML, which includes JSON.
func parseDocument(data []byte) (_ document, warnings []Warning, _ error) {
	plain, err := yaml.YAMLToJSON(data)
	if err != nil {
		return nil, nil, err
	}
	raw := document{}
	if err := json.Unmarshal(plain, &raw); err != nil {
		return nil, nil, errNotAMapping
	}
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

// read decodes the document into o.
func (doc document) read(o *Options) error {
	for key, field := range o.Fields() {
		if err := doc.value(key, field.Addr().Interface()); err != nil {
			return err
		}
	}
	return nil
}

// Fields yields each key of the configuration file with its field in o.
func (o *Options) Fields() iter.Seq2[string, reflect.Value] {
	return fieldsOf(reflect.ValueOf(o).Elem())
}

// fieldsOf yields the fields of a struct by their keys. A field without a tag is a group, whose keys are on the level of the struct's own.
func fieldsOf(v reflect.Value) iter.Seq2[string, reflect.Value] {
	return func(yield func(string, reflect.Value) bool) {
		for field, value := range v.Fields() {
			switch key := field.Tag.Get("json"); key {
			case "-":
			case "":
				for key, value := range fieldsOf(value) {
					if !yield(key, value) {
						return
					}
				}
			default:
				if !yield(key, value) {
					return
				}
			}
		}
	}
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

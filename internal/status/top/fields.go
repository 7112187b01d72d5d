package top

import (
	"bytes"
	"cmp"
	"context"
	"maps"
	"reflect"
	"slices"
	"strings"

	"sigs.k8s.io/yaml"

	"github.com/keelson-io/keelson/internal/kube"
)

const (
	maxFields     = 8  // names for one key
	maxFieldDepth = 10 // a change below this depth is named by its ancestor
)

// Decoder returns a Kubernetes protobuf value as YAML.
type Decoder func(ctx context.Context, value []byte) (string, error)

// bookkeeping lists the fields that change because another one does. They are named only if no other field changes.
var bookkeeping = []string{"metadata.managedFields", "metadata.resourceVersion", "metadata.generation"}

// changingFields names the fields that differ between consecutive versions of a key, the most often changed first.
// If it names none, the note says why. decode may be nil.
func changingFields(ctx context.Context, versions [][]byte, decode Decoder) (fields []Name, note string) {
	switch {
	case len(versions) < 2:
		return nil, "no earlier version is left to compare"
	case kube.Encrypted(versions[0]):
		return nil, "the value is encrypted"
	case !slices.ContainsFunc(versions, func(v []byte) bool { return !bytes.Equal(v, versions[0]) }):
		return nil, "the same value is written again"
	}
	objects := parseAll(ctx, versions, decode)
	if len(objects) < 2 { // the decoder may be missing, or may not know the kind
		objects = parseAll(ctx, versions, nil)
	}
	if len(objects) < 2 {
		return nil, "the value is not an object with fields"
	}
	counts := map[string]int{}
	for i := 1; i < len(objects); i++ {
		changed := map[string]bool{}
		compare(objects[i-1], objects[i], nil, changed)
		for path := range changed {
			counts[path]++
		}
	}
	paths := slices.SortedFunc(maps.Keys(counts), func(a, b string) int { return cmp.Or(counts[b]-counts[a], cmp.Compare(a, b)) })
	if others := slices.DeleteFunc(slices.Clone(paths), func(p string) bool { return slices.Contains(bookkeeping, p) }); len(others) > 0 {
		paths = others
	}
	for _, path := range paths[:min(len(paths), maxFields)] {
		fields = append(fields, Name(path))
	}
	if len(fields) == 0 {
		return nil, "only the encoding changes"
	}
	return fields, ""
}

// parseAll parses versions up to the first that is no object.
func parseAll(ctx context.Context, versions [][]byte, decode Decoder) (objects []map[string]any) {
	for _, value := range versions {
		object := parse(ctx, value, decode)
		if object == nil {
			break
		}
		objects = append(objects, object)
	}
	return objects
}

// parse returns the fields of a value, or nil.
func parse(ctx context.Context, value []byte, decode Decoder) map[string]any {
	o := kube.OpenObject(value)
	if o.Form != kube.Protobuf || decode == nil {
		return o.Fields()
	}
	text, err := decode(ctx, o.Plain)
	if err != nil {
		return nil
	}
	if value, err = yaml.YAMLToJSON([]byte(text)); err != nil {
		return nil
	}
	return kube.OpenObject(value).Fields()
}

// compare adds the paths at which a and b differ to changed. The items of a list share one path, which ends in [].
func compare(a, b any, path []string, changed map[string]bool) {
	if reflect.DeepEqual(a, b) {
		return
	}
	mapA, isMapA := a.(map[string]any)
	mapB, isMapB := b.(map[string]any)
	listA, _ := a.([]any)
	listB, _ := b.([]any)
	// The keys inside managedFields contain values.
	deeper := len(path) < maxFieldDepth && (len(path) == 0 || path[len(path)-1] != ".managedFields")
	switch {
	case deeper && isMapA && isMapB:
		for name := range mapA {
			compare(mapA[name], mapB[name], append(path, "."+name), changed)
		}
		for name := range mapB {
			if _, both := mapA[name]; !both {
				compare(nil, mapB[name], append(path, "."+name), changed)
			}
		}
	case deeper && len(listA) > 0 && len(listA) == len(listB):
		for i := range listA {
			compare(listA[i], listB[i], append(path, "[]"), changed)
		}
	default:
		changed[strings.TrimPrefix(strings.Join(path, ""), ".")] = true
	}
}

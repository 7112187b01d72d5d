package kube

import (
	"strings"
	"testing"
)

// FuzzKey checks that the parts of a key add up to the key, and that the key lies within the range of its group.
func FuzzKey(f *testing.F) {
	for _, key := range []string{
		"/registry/pods/default/web", "/registry/minions/a", "/registry/services/specs/default/web", "/registry/namespaces/default",
		"/a/b/cert-manager.io/certificates/default/web", "/kubernetes.io/secrets/", "compact_rev_key", "\xff/\xff/\xff",
	} {
		f.Add(key)
	}
	f.Fuzz(func(t *testing.T, key string) {
		group := GroupOf(key)
		if end := PrefixEnd(group); !strings.HasPrefix(key, group) || group != "" && !strings.HasSuffix(group, "/") || end != "" && key >= end {
			t.Errorf("%q is in the group from %q to %q", key, group, end)
		}
		if resource, namespace := PlaceOf(key); !strings.HasPrefix(strings.TrimPrefix(key, "/"), resource) || strings.Contains(namespace, "/") {
			t.Errorf("%q has the resource %q and the namespace %q", key, resource, namespace)
		}
		o, ok := ParseKey(key)
		if !ok {
			return
		}
		if !strings.HasPrefix(group, o.Root) || o.Resource == "" || key != group+o.Name && key != group+o.Namespace+"/"+o.Name {
			t.Errorf("%q of the group %q was read as %+v", key, group, o)
		}
		if prefix, ok := ParseKey(group); !ok || prefix != (ObjectKey{Root: o.Root, Resource: o.Resource}) {
			t.Errorf("%q was read as %+v, but its group as %+v", key, o, prefix)
		}
	})
}

package kube

import "testing"

func TestGroupAndParse(t *testing.T) {
	for _, c := range []struct {
		key, group string
		want       ObjectKey
	}{
		{"/registry/pods/shop/a", "/registry/pods/", ObjectKey{Registry, "pods", "shop", "a"}},
		{"/registry/pods/shop/", "/registry/pods/", ObjectKey{Registry, "pods", "shop", ""}},
		{"/registry/minions/n1", "/registry/minions/", ObjectKey{Registry, "nodes", "", "n1"}},
		{"/registry/novelties/a", "/registry/novelties/", ObjectKey{Registry, "novelties", "", "a"}},
		{"/registry/services/specs/shop/a", "/registry/services/specs/", ObjectKey{Registry, "services", "shop", "a"}},
		{"/registry/example.com/sheep/shop/a", "/registry/example.com/sheep/", ObjectKey{Registry, "sheep.example.com", "shop", "a"}},
		{"/registry/example.com/widgets/a", "/registry/example.com/widgets/", ObjectKey{Registry, "widgets.example.com", "", "a"}},
		{"/kubernetes.io/pods/shop/a", "/kubernetes.io/pods/", ObjectKey{"/kubernetes.io/", "pods", "shop", "a"}},
		{"/schema/secrets/shop/a", "/schema/secrets/", ObjectKey{"/schema/", "secrets", "shop", "a"}},
		{"/schema/knative.dev/services/shop/a", "/schema/knative.dev/services/", ObjectKey{"/schema/", "services.knative.dev", "shop", "a"}},
		{"/eu/one/registry/pods/shop/a", "/eu/one/registry/pods/", ObjectKey{"/eu/one/registry/", "pods", "shop", "a"}},
		{"/registry/health", "/registry/", ObjectKey{}},
		{"/bootstrap/12ab", "/bootstrap/", ObjectKey{}},
		{"/app/services/web/1", "/app/services/", ObjectKey{}},
		{"/hosts/10.0.0.1/disks/a", "/hosts/10.0.0.1/", ObjectKey{}},
		{"a/b/c/d", "a/b/", ObjectKey{}},
		{"compact_rev_key", "", ObjectKey{}},
		{"////", "///", ObjectKey{}},
		{"", "", ObjectKey{}},
	} {
		if got := GroupOf(c.key); got != c.group {
			t.Errorf("Group(%q) = %q, want %q", c.key, got, c.group)
		}
		if got, ok := ParseKey(c.key); got != c.want || ok != (c.want != ObjectKey{}) {
			t.Errorf("Parse(%q) = %+v, %v, want %+v", c.key, got, ok, c.want)
		}
	}
}

func TestEnd(t *testing.T) {
	for prefix, want := range map[string]string{"": "", "a/": "a0", "a\xff": "b", "\xff\xff": "", "\x7f": "\x80"} {
		if got := PrefixEnd(prefix); got != want {
			t.Errorf("End(%q) = %q, want %q", prefix, got, want)
		}
	}
}

func TestInNamespace(t *testing.T) {
	for key, want := range map[string]bool{
		"/registry/namespaces/shop":                                     true,
		"/registry/namespaces/shop2":                                    false,
		"/registry/configmaps/shop/a":                                   true,
		"/registry/configmaps/shop2/a":                                  false,
		"/registry/configmaps/a/shop":                                   false,
		"/registry/services/specs/shop/a":                               true,
		"/registry/services/specs/a/shop":                               false,
		"/registry/example.com/widgets/shop/a":                          true,
		"/registry/example.com/shop/a":                                  false,
		"/registry/apiregistration.k8s.io/apiservices/shop":             false,
		"/registry/nodes/shop":                                          false,
		"/other/configmaps/shop/a":                                      false,
		"/registry/clusterroles/system:controller:namespace-controller": false,
	} {
		if got := InNamespace("/registry/", key, "shop"); got != want {
			t.Errorf("InNamespace(%s) = %v, want the opposite", key, got)
		}
	}
}

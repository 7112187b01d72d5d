// Package kube has all that Keelson knows of Kubernetes: the layout of its keys, the forms of its objects, and the writes that it needs in
// order to run. It has no state, and must not import Kubernetes' libraries.
package kube

import "strings"

// This file knows how Kubernetes lays out its keys, and groups other keys by their path.
//
// The API server stores an object under its --etcd-prefix, which is called the root here:
//
//	ROOT/RESOURCE/NAME                   an object without a namespace
//	ROOT/RESOURCE/NAMESPACE/NAME
//	ROOT/GROUP/RESOURCE/NAME             a custom resource; GROUP has a dot
//	ROOT/GROUP/RESOURCE/NAMESPACE/NAME   also services/specs and services/endpoints
//
// All functions look at the key alone. Those that return a group return a prefix of the key, and do not allocate.

// Registry is the default of the API server's --etcd-prefix.
const Registry = "/registry/"

// CompactRevKey is the key by which the API servers agree on compactions. It has no root.
const CompactRevKey = "compact_rev_key"

// maxRootParts is the number of parts that a root may have.
const maxRootParts = 3

// GroupOf returns the prefix under which a key is listed in an overview: that of its resource, or else up to two parts of its path.
// The result is empty if the key has no slash.
func GroupOf(key string) string {
	if _, end := resourceOf(key); end > 0 {
		return key[:end]
	}
	return PathOf(key, 0, 2)
}

// PathOf returns the first from bytes of a key, plus at most depth parts of the path after them. Each part ends with a slash.
// A slash right after the first bytes is not a part.
func PathOf(key string, from, depth int) string {
	end := from
	if end < len(key) && key[end] == '/' {
		end++
	}
	for range depth {
		i := strings.IndexByte(key[end:], '/')
		if i < 0 {
			break
		}
		end += i + 1
	}
	return key[:end]
}

// PrefixEnd returns the first key after all keys that begin with prefix, or "" if there is none.
func PrefixEnd(prefix string) string {
	for i := len(prefix) - 1; i >= 0; i-- {
		if prefix[i] != 0xff {
			return prefix[:i] + string([]byte{prefix[i] + 1})
		}
	}
	return ""
}

// resourceOf returns the length of a key's root, and that of the root plus the resource. Both are 0 if the key has another layout.
// Under a root that is not well known, the resource must be built in, or look like a custom one.
func resourceOf(key string) (root, end int) {
	if !strings.HasPrefix(key, "/") {
		return 0, 0
	}
	root = 1
	for range maxRootParts {
		_, rest, ok := strings.Cut(key[root:], "/")
		if !ok {
			break
		}
		root = len(key) - len(rest)
		first, rest, ok := strings.Cut(rest, "/")
		if !ok {
			break
		}
		known := IsWellKnownRoot(key[:root])
		if first != "services" && !strings.Contains(first, ".") {
			if known && first != "" || strings.HasSuffix(first, "s") && builtIn[first] {
				return root, root + len(first) + 1
			}
			continue
		}
		second, _, ok := strings.Cut(rest, "/")
		if ok && (known || plausible(first, second)) {
			return root, root + len(first) + len(second) + 2
		}
	}
	return 0, 0
}

// IsWellKnownRoot reports whether only Kubernetes uses this root. Keys under another root may merely look like those of Kubernetes.
func IsWellKnownRoot(root string) bool {
	return root == Registry || root == "/kubernetes.io/" || root == "/openshift.io/"
}

// plausible reports whether two parts of a path look like a group and a resource.
func plausible(group, resource string) bool {
	if group == "services" {
		return resource == "specs" || resource == "endpoints"
	}
	last := group[len(group)-1]
	return 'a' <= last && last <= 'z' && strings.HasSuffix(resource, "s")
}

// ObjectKey is what a key, or a prefix of keys, says in Kubernetes' layout.
type ObjectKey struct {
	// Root is the --etcd-prefix, with a slash at both ends.
	Root string
	// Resource is kubectl's name, such as "nodes" or "certificates.cert-manager.io".
	Resource string
	// Namespace and Name are empty if the key has none, or if the prefix ends before them.
	Namespace, Name string
}

// ParseKey takes a key or a prefix apart. It reports whether that has Kubernetes' layout, at least up to the resource.
func ParseKey(key string) (o ObjectKey, ok bool) {
	root, end := resourceOf(key)
	if end == 0 {
		return o, false
	}
	o = ObjectKey{Root: key[:root], Resource: kubectlName(key[root : end-1]), Name: key[end:]}
	if namespace, name, ok := strings.Cut(o.Name, "/"); ok {
		o.Namespace, o.Name = namespace, name
	}
	return o, true
}

func kubectlName(stored string) string {
	if name, ok := renamed[stored]; ok {
		return name
	}
	if group, resource, ok := strings.Cut(stored, "/"); ok {
		return resource + "." + group
	}
	return stored
}

// PlaceOf returns the stored name of the resource, and the namespace, of a key whose root is known and has been cut off.
// A namespace's own object counts as a part of that namespace. The namespace is "" if the object has none.
func PlaceOf(rest string) (resource, namespace string) {
	rest = strings.TrimPrefix(rest, "/")
	first, after, _ := strings.Cut(rest, "/")
	second, after, _ := strings.Cut(after, "/")
	switch parts := strings.Count(rest, "/") + 1; {
	case parts == 2 && first == "namespaces", parts == 3 && !strings.Contains(first, "."):
		return first, second
	case parts == 3:
		return rest[:len(first)+1+len(second)], ""
	case parts == 4:
		namespace, _, _ = strings.Cut(after, "/")
		return rest[:len(first)+1+len(second)], namespace
	}
	return first, ""
}

// InNamespace reports whether a key is under the root, and belongs to the namespace.
func InNamespace(root, key, namespace string) bool {
	rest, ok := strings.CutPrefix(key, root)
	_, found := PlaceOf(rest)
	return ok && found == namespace
}

// renamed has the resources that are stored under another name than kubectl's.
var renamed = map[string]string{
	"minions":            "nodes",
	"services/specs":     "services",
	"services/endpoints": "endpoints",
	"controllers":        "replicationcontrollers",
	"ingress":            "ingresses",
}

// builtIn has the stored names of the resources that have no group in their keys. It serves only to find a root that is not well
// known. Under a root of one part, a missing name loses its label and keeps its group. All names end in "s".
var builtIn = func() map[string]bool {
	set := map[string]bool{}
	for name := range strings.FieldsSeq(`
		certificatesigningrequests clusterrolebindings clusterroles clustertrustbundles configmaps controllerrevisions controllers
		cronjobs csidrivers csinodes csistoragecapacities daemonsets deployments deviceclasses endpointslices events flowschemas
		horizontalpodautoscalers ingress ingressclasses ipaddresses jobs leasecandidates leases limitranges masterleases minions
		mutatingadmissionpolicies mutatingadmissionpolicybindings mutatingwebhookconfigurations namespaces networkpolicies
		peerserverleases persistentvolumeclaims persistentvolumes poddisruptionbudgets pods podtemplates priorityclasses
		prioritylevelconfigurations ranges replicasets resourceclaims resourceclaimtemplates resourcequotas resourceslices rolebindings
		roles runtimeclasses secrets serviceaccounts servicecidrs statefulsets storageclasses storageversions validatingadmissionpolicies
		validatingadmissionpolicybindings validatingwebhookconfigurations volumeattachments volumeattributesclasses`) {
		set[name] = true
	}
	return set
}()

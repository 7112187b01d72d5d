package kube

import "strings"

// Reserve is a group of keys that Kubernetes writes in order to start, to upgrade itself or to elect a leader.
type Reserve struct {
	// Root is the --etcd-prefix. Prefix begins with Root, and all keys of the group begin with Prefix.
	Root, Prefix string
	// Bytes is the size up to which the group may grow in spite of a quota.
	Bytes int64
	// Leases is set if the keys must be renewed within seconds.
	Leases bool
}

// A group is large if it grows with the number of nodes or services.
const smallReserve, largeReserve = 2e6, 16e6

// reserves has the groups without a root, by the first part of their path. The first match applies.
var reserves = func() map[string][]Reserve {
	all := map[string][]Reserve{}
	add := func(r Reserve, prefixes string) {
		for r.Prefix = range strings.FieldsSeq(prefixes) {
			first, _, _ := strings.Cut(r.Prefix, "/")
			all[first] = append(all[first], r)
		}
	}
	add(Reserve{Bytes: smallReserve, Leases: true}, "masterleases/ peerserverleases/ leasecandidates/ leases/kube-system/")
	add(Reserve{Bytes: largeReserve, Leases: true}, "leases/kube-node-lease/ leases/")
	// kube-apiserver and kube-controller-manager write these at a start.
	add(Reserve{Bytes: smallReserve}, `
services/specs/default/kubernetes services/endpoints/default/kubernetes endpointslices/default/kubernetes
ranges/ servicecidrs/kubernetes namespaces/default namespaces/kube- priorityclasses/system- flowschemas/
prioritylevelconfigurations/ apiregistration.k8s.io/apiservices/ storageversions/ clustertrustbundles/
clusterroles/system: clusterroles/ clusterrolebindings/system: clusterrolebindings/
roles/kube-system/ roles/kube-public/ rolebindings/kube-system/ rolebindings/kube-public/ serviceaccounts/kube-system/
configmaps/kube-system/extension-apiserver-authentication configmaps/kube-system/`)
	// An upgrade also rolls out the add-ons, and may replace the nodes.
	add(Reserve{Bytes: smallReserve}, `
configmaps/kube-public/ secrets/kube-system/bootstrap-token- certificatesigningrequests/ csinodes/
deployments/kube-system/ replicasets/kube-system/ daemonsets/kube-system/ controllerrevisions/kube-system/ jobs/kube-system/
services/specs/kube-system/ services/endpoints/kube-system/ endpointslices/kube-system/`)
	add(Reserve{Bytes: largeReserve}, "ipaddresses/ minions/ pods/kube-system/")
	return all
}()

// ReserveOf returns the reserve that has a key, or all keys of a prefix. It reports whether there is one.
func ReserveOf(key string) (Reserve, bool) {
	root, end := resourceOf(key)
	first, _, _ := strings.Cut(key[root:end], "/")
	for _, r := range reserves[first] {
		if strings.HasPrefix(key[root:], r.Prefix) {
			r.Root, r.Prefix = key[:root], key[:root+len(r.Prefix)]
			return r, true
		}
	}
	return Reserve{}, false
}

// Under reports whether the reserve applies under the quota of a prefix, which must cover one of its keys.
// A quota that covers nothing but keys of the reserve is meant for them, and so holds strictly.
func (r Reserve) Under(prefix string) bool { return len(prefix) < len(r.Prefix) }

package keyspace

import "strings"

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

package cluster

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/url"
	"slices"
	"testing"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime/schema"

	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/relay"
	"github.com/keelson-io/keelson/test/kube/storage"
)

// TestLostDatabase lists two storage servers in --etcd-servers, and cuts one of them off from Postgres. The caches of kube-apiserver
// must move to the other server, and show the objects that are created afterwards.
func TestLostDatabase(t *testing.T) {
	h := emptyHarness(t)
	direct, err := storage.Postgres(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	relayed, cut := behindRelay(t, direct)
	for i, place := range []storage.Datastore{direct, relayed} {
		s := storage.Run(t, launch.Options{Dir: h.dir, Name: fmt.Sprint("s", i), Flags: place.Flags()})
		h.storage = append(h.storage, s)
	}
	h.startAPI(t, Options{})
	h.awaitCaches(t, "before")
	cut()
	h.awaitCaches(t, "after")
	h.awaitCaches(t, "later") // a cache may have found the last objects by a list, so check that it goes on
}

// awaitCaches creates one object of several resources, and waits until the cache of each resource has its object. Each cache has a watch
// of its own, so some of them are on each storage server.
func (h *harness) awaitCaches(t *testing.T, name string) {
	t.Helper()
	kinds := map[schema.GroupVersionResource]string{
		{Version: "v1", Resource: "configmaps"}:                                  "ConfigMap",
		{Version: "v1", Resource: "secrets"}:                                     "Secret",
		{Version: "v1", Resource: "serviceaccounts"}:                             "ServiceAccount",
		{Version: "v1", Resource: "limitranges"}:                                 "LimitRange",
		{Version: "v1", Resource: "resourcequotas"}:                              "ResourceQuota",
		{Group: "rbac.authorization.k8s.io", Version: "v1", Resource: "roles"}:   "Role",
		{Group: "coordination.k8s.io", Version: "v1", Resource: "leases"}:        "Lease",
		{Group: "networking.k8s.io", Version: "v1", Resource: "networkpolicies"}: "NetworkPolicy",
		{Group: "policy", Version: "v1", Resource: "poddisruptionbudgets"}:       "PodDisruptionBudget",
	}
	for resource, kind := range kinds {
		object := new(unstructured.Unstructured)
		object.SetGroupVersionKind(resource.GroupVersion().WithKind(kind))
		object.SetName(name)
		h.await(t, "a new "+kind, func(ctx context.Context) error {
			_, err := h.dynamic.Resource(resource).Namespace("default").Create(ctx, object, metav1.CreateOptions{})
			if apierrors.IsAlreadyExists(err) {
				return nil
			}
			return err
		})
	}
	h.await(t, "the objects named "+name+" in the caches", func(ctx context.Context) error {
		var errs []error
		for resource := range kinds {
			// Only the cache answers a list at the resource version 0. A get would go to the storage while the cache starts again.
			list, err := h.dynamic.Resource(resource).Namespace("default").List(ctx, metav1.ListOptions{ResourceVersion: "0"})
			if err == nil && !slices.ContainsFunc(list.Items, func(o unstructured.Unstructured) bool { return o.GetName() == name }) {
				err = fmt.Errorf("the cache of %s lacks the object", resource.Resource)
			}
			errs = append(errs, err)
		}
		return errors.Join(errs...)
	})
}

// behindRelay returns the same datastore at another address. After cut, that address has no connections and refuses new ones.
func behindRelay(t *testing.T, d storage.Datastore) (relayed storage.Datastore, cut func()) {
	t.Helper()
	u, err := url.Parse(d.URL)
	if err != nil {
		t.Fatal(err)
	}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	cut = (&relay.Relay{Dial: relay.To(u.Host)}).Start(t, l)
	u.Host = l.Addr().String()
	return storage.Datastore{URL: u.String(), Name: d.Name}, cut
}

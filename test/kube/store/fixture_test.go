package store

import (
	"context"
	"fmt"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.uber.org/zap"
	"k8s.io/apimachinery/pkg/api/apitesting"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	utilruntime "k8s.io/apimachinery/pkg/util/runtime"
	"k8s.io/apiserver/pkg/apis/example"
	examplev1 "k8s.io/apiserver/pkg/apis/example/v1"
	"k8s.io/apiserver/pkg/features"
	"k8s.io/apiserver/pkg/storage"
	"k8s.io/apiserver/pkg/storage/etcd3"
	etcdfeature "k8s.io/apiserver/pkg/storage/feature"
	storagetesting "k8s.io/apiserver/pkg/storage/testing"
	utilfeature "k8s.io/apiserver/pkg/util/feature"
	"k8s.io/component-base/featuregate"
	featuregatetesting "k8s.io/component-base/featuregate/testing"
	"k8s.io/utils/clock"

	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
	server "github.com/keelson-io/keelson/test/kube/storage"
)

const (
	// valuePrefix is what the transformer puts before each stored value.
	valuePrefix = "stored:"
	// maxPage is the store's largest page size (etcd3's maxLimit).
	maxPage = 10000
	// compactionTimeout limits the wait for the store to notice a compaction.
	compactionTimeout = 30 * time.Second
)

// setup holds a test's changes to the default fixture.
type setup struct {
	// gates are feature gates that are set while the test runs.
	gates map[featuregate.Feature]bool
	// flags are added to the server's command line.
	flags []string
}

// fixture is kube-apiserver's etcd3 store, connected to its own storage server.
type fixture struct {
	storage.Interface
	server      *launch.Server
	client      *kubernetes.Client
	reads       *storagetesting.KVRecorder
	lists       *storagetesting.KubernetesRecorder
	codec       *faultyCodec
	transformer *replaceableTransformer
}

var (
	_ storagetesting.InterfaceWithPrefixTransformer   = (*fixture)(nil)
	_ storagetesting.InterfaceWithTransformerOverride = (*fixture)(nil)
)

func newFixture(t *testing.T, s setup) *fixture {
	t.Helper()
	for gate, on := range s.gates {
		featuregatetesting.SetFeatureGateDuringTest(t, utilfeature.DefaultFeatureGate, gate, on)
	}
	resetServerFeatures(t)
	f := &fixture{
		server:      server.Run(t, launch.Options{Flags: s.flags, StopAtEnd: true}),
		codec:       &faultyCodec{Codec: exampleCodec()},
		transformer: newReplaceableTransformer(storagetesting.NewPrefixTransformer([]byte(valuePrefix), false)),
	}
	f.connect(t)
	f.open(t)
	return f
}

// resetServerFeatures clears the process-wide cache of the features that each server address supports. The cache could be stale,
// because an earlier test's server may have used the same address.
func resetServerFeatures(t *testing.T) {
	before := etcdfeature.DefaultFeatureSupportChecker
	etcdfeature.DefaultFeatureSupportChecker = etcdfeature.NewDefaultFeatureSupportChecker()
	t.Cleanup(func() { etcdfeature.DefaultFeatureSupportChecker = before })
}

// connect makes the client, which records what the store reads.
func (f *fixture) connect(t *testing.T) {
	t.Helper()
	client, err := kubernetes.New(clientv3.Config{
		Endpoints:   []string{f.server.URL()},
		DialTimeout: 10 * time.Second,
		Logger:      zap.NewNop(),
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := client.Close(); err != nil {
			t.Errorf("close the client: %v", err)
		}
	})
	f.lists = storagetesting.NewKubernetesRecorder(client.Kubernetes)
	f.reads = storagetesting.NewKVRecorder(client.KV, f.lists)
	client.Kubernetes, client.KV = f.lists, f.reads
	f.client = client
}

// open creates the store as kube-apiserver does, but without periodic compaction.
func (f *fixture) open(t *testing.T) {
	t.Helper()
	compactor := etcd3.NewCompactor(f.client.Client, 0, clock.RealClock{}, nil)
	t.Cleanup(compactor.Stop)
	leases := etcd3.NewDefaultLeaseManagerConfig()
	leases.ReuseDurationSeconds = 1 // keep leases short, because tests wait for them to expire
	versioner := storage.APIObjectVersioner{}
	s, err := etcd3.New(f.client, compactor, f.codec, newPod, newPodList, "", "/pods/",
		schema.GroupResource{Resource: "pods"}, f.transformer, leases,
		etcd3.NewDefaultDecoder(f.codec, versioner), versioner)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(s.Close)
	f.Interface = s
}

// withUnsafeDeletion wraps the store as kube-apiserver does when it allows deleting corrupt objects.
func (f *fixture) withUnsafeDeletion() *fixture {
	wrapped := *f
	wrapped.Interface = etcd3.NewStoreWithUnsafeCorruptObjectDeletion(f.Interface, schema.GroupResource{Resource: "pods"})
	return &wrapped
}

// UpdatePrefixTransformer replaces the transformer. The returned function restores the previous transformer.
func (f *fixture) UpdatePrefixTransformer(modify storagetesting.PrefixTransformerModifier) func() {
	before := f.transformer.get()
	changed := *before.(*storagetesting.PrefixTransformer)
	f.transformer.set(modify(&changed))
	return func() { f.transformer.set(before) }
}

// UpdateTransformer replaces the transformer. The returned function restores the previous transformer.
func (f *fixture) UpdateTransformer(modify storagetesting.TransformerModifier) func() {
	before := f.transformer.get()
	f.transformer.set(modify(before))
	return func() { f.transformer.set(before) }
}

// compact compacts to a revision as kube-apiserver's compactor does, and waits until the store has noticed the compaction.
func (f *fixture) compact(ctx context.Context, t *testing.T, resourceVersion string) {
	t.Helper()
	rv, err := storage.APIObjectVersioner{}.ParseResourceVersion(resourceVersion)
	if err != nil {
		t.Fatal(err)
	}
	revision := int64(rv)
	// etcd3.Compact needs the current version of kube-apiserver's compaction key. Try version 0 first. If that is wrong, the call returns
	// the right version for a second attempt.
	version, _, compacted, err := etcd3.Compact(ctx, f.client.Client, 0, revision)
	if err == nil && compacted != revision {
		_, _, compacted, err = etcd3.Compact(ctx, f.client.Client, version, revision)
	}
	if err != nil || compacted != revision {
		t.Fatalf("compact to %d: compacted to %d, %v", revision, compacted, err)
	}
	if !utilfeature.DefaultFeatureGate.Enabled(features.ListFromCacheSnapshot) {
		return // the store does not watch compactions
	}
	ctx, cancel := context.WithTimeout(ctx, compactionTimeout)
	defer cancel()
	err = await.Poll(ctx, "the compaction in the store", func(context.Context) error {
		if seen := f.CompactRevision(); seen != revision {
			return fmt.Errorf("the store's compact revision is %d, want %d", seen, revision)
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
}

// increaseRevision writes a key outside the store's prefix, and returns the new revision.
func (f *fixture) increaseRevision(ctx context.Context, t *testing.T) int64 {
	t.Helper()
	put, err := f.client.Put(ctx, "outside", "x")
	if err != nil {
		t.Fatal(err)
	}
	return put.Header.Revision
}

// keys reads the store's keys directly from the server.
func (f *fixture) keys(ctx context.Context) ([]string, error) {
	got, err := f.client.KV.Get(ctx, "/pods/", clientv3.WithPrefix(), clientv3.WithKeysOnly())
	if err != nil {
		return nil, err
	}
	keys := make([]string, 0, len(got.Kvs))
	for _, kv := range got.Kvs {
		keys = append(keys, string(kv.Key))
	}
	return keys, nil
}

// checkStored checks that an object is stored without a resource version or self link.
func (f *fixture) checkStored(ctx context.Context, t *testing.T, key string) {
	t.Helper()
	got, err := f.client.KV.Get(ctx, key)
	if err != nil {
		t.Fatal(err)
	}
	if len(got.Kvs) != 1 {
		t.Fatalf("%d keys at %s, want 1", len(got.Kvs), key)
	}
	object, err := runtime.Decode(f.codec, got.Kvs[0].Value[len(valuePrefix):])
	if err != nil {
		t.Fatalf("decode %s: %v", key, err)
	}
	pod := object.(*example.Pod)
	//lint:ignore SA1019 what is deprecated must not be stored
	if pod.ResourceVersion != "" || pod.SelfLink != "" {
		//lint:ignore SA1019 see above
		t.Errorf("%s was stored with resource version %q and self link %q", key, pod.ResourceVersion, pod.SelfLink)
	}
}

// checkCalls checks how many objects a list call read and how many requests it sent. Each request doubles the page size, up to maxPage.
func (f *fixture) checkCalls(t *testing.T, pageSize, objects uint64) {
	t.Helper()
	if got := f.transformer.get().(*storagetesting.PrefixTransformer).GetReadsAndReset(); got != objects {
		t.Errorf("%d objects were read, want %d", got, objects)
	}
	want := uint64(1)
	if pageSize != 0 {
		page := pageSize
		for covered := uint64(1); covered < objects; want++ {
			page = min(page*2, maxPage)
			covered += page
		}
	}
	if got := f.reads.GetReadsAndReset() + f.reads.GetStreamReadsAndReset(); got != want {
		t.Fatalf("%d requests, want %d", got, want)
	}
}

func exampleCodec() runtime.Codec {
	scheme := runtime.NewScheme()
	utilruntime.Must(example.AddToScheme(scheme))
	utilruntime.Must(examplev1.AddToScheme(scheme))
	return apitesting.TestCodec(serializer.NewCodecFactory(scheme), examplev1.SchemeGroupVersion)
}

func newPod() runtime.Object     { return &example.Pod{} }
func newPodList() runtime.Object { return &example.PodList{} }

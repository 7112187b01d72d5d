// Command cacher-bench measures gets through the watch cache of k8s.io/apiserver, and prints the figures as JSON for test/bench.
//
// Kubernetes 1.38 serves a get from that cache, where it waits for progress as a list does. make bench builds this program with the
// versions of test/apiserver38. So the program cannot import other packages of test/kube.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/apiserver/pkg/storage"
	"k8s.io/apiserver/pkg/storage/cacher"
	"k8s.io/apiserver/pkg/storage/cacher/delegator"
	"k8s.io/apiserver/pkg/storage/storagebackend"

	"github.com/keelson-io/keelson/test/kit/await"
)

const (
	writeEvery = 10 * time.Millisecond // the writes go to another resource than the gets
	getPause   = 5 * time.Millisecond
)

func main() {
	endpoints := flag.String("endpoints", "", "the storage servers' client `URLs`, separated by commas")
	length := flag.Duration("time", 5*time.Second, "how long to measure")
	flag.Parse()
	if err := run(strings.Split(*endpoints, ","), *length); err != nil {
		fmt.Fprintln(os.Stderr, "cacher-bench:", err)
		os.Exit(1)
	}
}

func run(endpoints []string, length time.Duration) error {
	ctx, cancel := context.WithTimeout(context.Background(), length+20*time.Second)
	defer cancel()
	read, err := open(ctx, endpoints, "configmaps")
	if err != nil {
		return err
	}
	written, err := open(ctx, endpoints, "others")
	if err != nil {
		return err
	}
	key, err := create(ctx, read, "configmaps", "read")
	if err != nil {
		return err
	}
	failed := make(chan error, 1)
	go func() {
		for i, tick := 0, time.Tick(writeEvery); ; i++ {
			<-tick
			if _, err := create(ctx, written, "others", fmt.Sprint("written-", i)); err != nil {
				failed <- err
				return
			}
		}
	}()
	var took []float64
	for end := time.Now().Add(length); len(took) == 0 || time.Now().Before(end); time.Sleep(getPause) {
		begin := time.Now()
		if err := read.Get(ctx, key, storage.GetOptions{}, new(corev1.ConfigMap)); err != nil {
			return err
		}
		took = append(took, time.Since(begin).Seconds())
	}
	if len(failed) > 0 {
		return <-failed
	}
	slices.Sort(took)
	return json.NewEncoder(os.Stdout).Encode(map[string]float64{"median": took[len(took)/2], "p99": took[len(took)*99/100]})
}

func create(ctx context.Context, s storage.Interface, resource, name string) (key string, err error) {
	key = "/" + resource + "/default/" + name
	return key, s.Create(ctx, key, &corev1.ConfigMap{ObjectMeta: metav1.ObjectMeta{Namespace: "default", Name: name}}, nil, 0)
}

// open returns a resource's storage as kube-apiserver builds it, once its cache serves consistent reads.
func open(ctx context.Context, endpoints []string, resource string) (storage.Interface, error) {
	scheme := runtime.NewScheme()
	if err := corev1.AddToScheme(scheme); err != nil {
		return nil, err
	}
	codecs := serializer.NewCodecFactory(scheme)
	codec := runtime.NewCodec(codecs.LegacyCodec(corev1.SchemeGroupVersion), codecs.UniversalDeserializer())
	config := storagebackend.NewDefaultConfig("/registry", codec).ForResource(corev1.Resource(resource))
	config.Transport.ServerList = endpoints
	cache := cacher.Config{
		Versioner: storage.APIObjectVersioner{}, GroupResource: config.GroupResource, EventsHistoryWindow: config.EventsHistoryWindow,
		ResourcePrefix: "/" + resource, Codec: codec, GetAttrsFunc: storage.DefaultNamespaceScopedAttr,
		KeyFunc:     func(o runtime.Object) (string, error) { return storage.NamespaceKeyFunc("/"+resource+"/", o) },
		NewFunc:     func() runtime.Object { return new(corev1.ConfigMap) },
		NewListFunc: func() runtime.Object { return new(corev1.ConfigMapList) },
	}
	var err error
	if cache.Storage, err = uncached(config, &cache); err != nil {
		return nil, err
	}
	c, err := cacher.NewCacherFromConfig(cache)
	if err != nil {
		return nil, err
	}
	return cacher.NewCacheDelegator(c, cache.Storage), await.Poll(ctx, "the cache of "+resource, func(context.Context) error {
		if !c.Ready() || !delegator.ConsistentReadSupported() {
			return storage.ErrStorageNotReady
		}
		return nil
	})
}

package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	coordinationv1 "k8s.io/api/coordination/v1"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/watch"

	"github.com/keelson-io/keelson/test/kit/await"
)

const (
	namespace  = "bench"
	configMaps = 20
	leases     = 50
	listPause  = 5 * time.Millisecond

	// These rates are in requests a second.
	renewRate    = 100
	listRate     = 40
	getRate      = 40
	createRate   = 40
	listManyRate = 90 // over all of manyResources
)

// manyResources are the paths of 30 resources that have no objects in the namespace.
var manyResources = strings.Fields(`
	api/v1/endpoints api/v1/limitranges api/v1/persistentvolumeclaims api/v1/persistentvolumes api/v1/nodes api/v1/pods
	api/v1/podtemplates api/v1/replicationcontrollers api/v1/resourcequotas api/v1/serviceaccounts api/v1/services
	apis/apps/v1/controllerrevisions apis/apps/v1/daemonsets apis/apps/v1/deployments apis/apps/v1/replicasets apis/apps/v1/statefulsets
	apis/autoscaling/v2/horizontalpodautoscalers apis/batch/v1/cronjobs apis/batch/v1/jobs apis/discovery.k8s.io/v1/endpointslices
	apis/networking.k8s.io/v1/ingresses apis/networking.k8s.io/v1/ingressclasses apis/networking.k8s.io/v1/networkpolicies
	apis/node.k8s.io/v1/runtimeclasses apis/policy/v1/poddisruptionbudgets apis/storage.k8s.io/v1/csidrivers
	apis/storage.k8s.io/v1/csinodes apis/storage.k8s.io/v1/csistoragecapacities apis/storage.k8s.io/v1/storageclasses
	apis/storage.k8s.io/v1/volumeattachments`)

func (b *bench) measure(ctx context.Context) error {
	if err := b.fill(ctx, namespace); err != nil {
		return err
	}
	warmUp := []*traffic{b.renewals(), {perSecond: listManyRate, send: b.listMany}, {perSecond: listRate, send: b.list}}
	if err := runTraffic(ctx, b.step/4, warmUp...); err != nil {
		return err
	}
	if err := b.lists(ctx); err != nil {
		return err
	}
	if err := b.others(ctx, "calm"); err != nil {
		return err
	}
	many := &traffic{perSecond: listManyRate, seed: 5, send: b.listMany}
	if err := b.others(ctx, "busy", many); err != nil {
		return err
	}
	b.figures.record("busy-list", &many.took)
	return b.deleteNamespace(ctx)
}

// fill creates a namespace with ConfigMaps and Leases.
func (b *bench) fill(ctx context.Context, name string) error {
	_, err := b.client.CoreV1().Namespaces().Create(ctx, &corev1.Namespace{ObjectMeta: metav1.ObjectMeta{Name: name}}, metav1.CreateOptions{})
	for i := 0; i < configMaps && err == nil; i++ {
		object := &corev1.ConfigMap{ObjectMeta: numbered(i), Data: map[string]string{"text": strings.Repeat("x", 200)}}
		_, err = b.client.CoreV1().ConfigMaps(name).Create(ctx, object, metav1.CreateOptions{})
	}
	for i := 0; i < leases && err == nil; i++ {
		_, err = b.client.CoordinationV1().Leases(name).Create(ctx, &coordinationv1.Lease{ObjectMeta: numbered(i)}, metav1.CreateOptions{})
	}
	return err
}

func numbered(i int) metav1.ObjectMeta { return metav1.ObjectMeta{Name: fmt.Sprint("object-", i)} }

// renewals are the writes that go on during every measurement.
func (b *bench) renewals() *traffic {
	return &traffic{perSecond: renewRate, seed: 1, send: func(ctx context.Context, number int) error {
		patch := fmt.Appendf(nil, `{"spec": {"renewTime": %q}}`, time.Now().UTC().Format(metav1.RFC3339Micro))
		_, err := b.client.CoordinationV1().Leases(namespace).Patch(ctx, numbered(number%leases).Name, types.MergePatchType, patch, metav1.PatchOptions{})
		return err
	}}
}

func (b *bench) list(ctx context.Context, _ int) error {
	list, err := b.client.CoreV1().ConfigMaps(namespace).List(ctx, metav1.ListOptions{})
	if err == nil && len(list.Items) != configMaps {
		err = fmt.Errorf("the list has %d ConfigMaps, want %d", len(list.Items), configMaps)
	}
	return err
}

// listMany lists the resources in an order without a period. A fixed order would keep the lists of each resource far apart.
func (b *bench) listMany(ctx context.Context, number int) error {
	path := manyResources[rand.New(rand.NewPCG(uint64(number), 0)).IntN(len(manyResources))]
	return b.client.CoreV1().RESTClient().Get().AbsPath(path).Do(ctx).Error()
}

// lists measures one client that lists again and again, and then lists at random times.
func (b *bench) lists(ctx context.Context) error {
	group, gctx := errgroup.WithContext(ctx)
	group.Go(func() error { return runTraffic(gctx, b.step/2, b.renewals()) })
	took, err := inTurn(gctx, b.step/2, listPause, b.list)
	if err := errors.Join(err, group.Wait()); err != nil {
		return err
	}
	b.figures.record("list-one", took)
	lists := &traffic{perSecond: listRate, seed: 2, send: b.list}
	err = runTraffic(ctx, b.step, b.renewals(), lists)
	b.figures.record("list", &lists.took)
	return err
}

// others measures gets, creates, the watch events of the creates, and CPU time. The extra traffic runs meanwhile.
func (b *bench) others(ctx context.Context, name string, extra ...*traffic) error {
	secrets := b.client.CoreV1().Secrets(namespace)
	before, err := secrets.List(ctx, metav1.ListOptions{})
	if err != nil {
		return err
	}
	w, err := secrets.Watch(ctx, metav1.ListOptions{ResourceVersion: before.ResourceVersion})
	if err != nil {
		return err
	}
	defer w.Stop()
	var sent sync.Map // the times of the creates whose events are missing, by name
	var events latencies
	go func() {
		for e := range w.ResultChan() {
			if secret, ok := e.Object.(*corev1.Secret); ok && e.Type == watch.Added {
				if begin, ok := sent.LoadAndDelete(secret.Name); ok {
					events.since(begin.(time.Time))
				}
			}
		}
	}()
	gets := &traffic{perSecond: getRate, seed: 3, send: func(ctx context.Context, number int) error {
		_, err := b.client.CoreV1().ConfigMaps(namespace).Get(ctx, numbered(number%configMaps).Name, metav1.GetOptions{})
		return err
	}}
	creates := &traffic{perSecond: createRate, seed: 4, send: func(ctx context.Context, number int) error {
		secret := &corev1.Secret{ObjectMeta: metav1.ObjectMeta{Name: fmt.Sprint(name, "-", number)}, Data: map[string][]byte{"text": make([]byte, 200)}}
		sent.Store(secret.Name, time.Now())
		_, err := secrets.Create(ctx, secret, metav1.CreateOptions{})
		return err
	}}
	if err := b.withCPU(name, func() error { return runTraffic(ctx, b.step, append(extra, b.renewals(), gets, creates)...) }); err != nil {
		return err
	}
	err = await.Poll(ctx, "the watch events", func(context.Context) error {
		for name := range sent.Range {
			return fmt.Errorf("the event of %s is missing", name)
		}
		return nil
	})
	b.figures.record(name+"-get", &gets.took)
	b.figures.record(name+"-create", &creates.took)
	b.figures.record(name+"-event", &events)
	return err
}

// deleteNamespace starts the controllers, and measures how long they take to delete a namespace. The renewals go on meanwhile.
func (b *bench) deleteNamespace(ctx context.Context) error {
	const doomed = "doomed"
	if err := errors.Join(b.cluster.StartControllers(), b.fill(ctx, doomed)); err != nil {
		return err
	}
	err := await.Poll(ctx, "the controllers", func(ctx context.Context) error {
		if err := b.cluster.Exited(); err != nil {
			return await.GiveUp(err)
		}
		_, err := b.client.CoreV1().ServiceAccounts(doomed).Get(ctx, "default", metav1.GetOptions{})
		return err
	})
	if err != nil {
		return err
	}
	namespaces := b.client.CoreV1().Namespaces()
	w, err := namespaces.Watch(ctx, metav1.ListOptions{FieldSelector: "metadata.name=" + doomed})
	if err != nil {
		return err
	}
	defer w.Stop()
	renewing, stop := context.WithCancelCause(ctx)
	defer stop(nil)
	go func() { stop(runTraffic(renewing, time.Hour, b.renewals())) }()
	begin := time.Now()
	if err := namespaces.Delete(ctx, doomed, metav1.DeleteOptions{}); err != nil {
		return err
	}
	for e := range w.ResultChan() {
		if e.Type == watch.Deleted {
			b.figures["namespace"] = time.Since(begin).Seconds()
			return context.Cause(renewing)
		}
	}
	return errors.New("the watch has ended before the namespace was deleted")
}

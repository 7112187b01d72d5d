package main

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"time"

	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/resource"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/kubernetes"

	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kube/cluster"
)

const (
	namespace = "default"
	// deploymentSize is the number of pods in a deployment.
	deploymentSize = 100
	// rate limits the requests per second of each controller and of the scheduler.
	// Their default limits are lower, and would make a run take many minutes longer.
	rate = 500
	// waitTimeout is how long to wait until all pods are running.
	waitTimeout = 20 * time.Minute
	// listAgain is the time between two lists of the deployments. It is fixed, unlike the pause of await.Poll, because the lists are part
	// of the measured load.
	listAgain = 50 * time.Millisecond
	// writeTimeout is the timeout of each attempt to write to a server that is still starting.
	writeTimeout = 100 * time.Millisecond
	// writeAgain is the pause between attempts.
	writeAgain = 2 * time.Millisecond
)

// fill creates nodes and pods, and returns when all pods run.
func fill(ctx context.Context, c *cluster.Cluster, nodes, pods int) error {
	config, err := c.Config()
	if err != nil {
		return err
	}
	client, err := kubernetes.NewForConfig(config)
	if err != nil {
		return err
	}
	capacity := corev1.ResourceList{
		corev1.ResourceCPU:    resource.MustParse("32"),
		corev1.ResourceMemory: resource.MustParse("256Gi"),
		corev1.ResourcePods:   resource.MustParse("110"),
	}
	for i := range nodes {
		node := &corev1.Node{
			ObjectMeta: metav1.ObjectMeta{Name: fmt.Sprintf("node-%d", i)},
			Status:     corev1.NodeStatus{Capacity: capacity, Allocatable: capacity},
		}
		if _, err := client.CoreV1().Nodes().Create(ctx, node, metav1.CreateOptions{}); err != nil {
			return err
		}
	}
	for i := 0; i*deploymentSize < pods; i++ {
		size := min(deploymentSize, pods-i*deploymentSize)
		if _, err := client.AppsV1().Deployments(namespace).Create(ctx, deployment(i, int32(size)), metav1.CreateOptions{}); err != nil {
			return err
		}
	}
	ctx, cancel := context.WithTimeout(ctx, waitTimeout)
	defer cancel()
	for tick := time.Tick(listAgain); ; <-tick {
		if err := c.Exited(); err != nil {
			return err
		}
		if err := allRun(ctx, client, pods); err == nil || ctx.Err() != nil {
			return err
		}
	}
}

// allRun returns nil if the deployments have the given number of ready pods.
func allRun(ctx context.Context, client kubernetes.Interface, pods int) error {
	list, err := client.AppsV1().Deployments(namespace).List(ctx, metav1.ListOptions{})
	if err != nil {
		return fmt.Errorf("wait for running pods: %w", err)
	}
	ready := 0
	for _, d := range list.Items {
		ready += int(d.Status.ReadyReplicas)
	}
	if ready != pods {
		return fmt.Errorf("%d of %d pods run", ready, pods)
	}
	return nil
}

func deployment(i int, size int32) *appsv1.Deployment {
	name := fmt.Sprintf("app-%d", i)
	labels := map[string]string{"app": name}
	return &appsv1.Deployment{
		ObjectMeta: metav1.ObjectMeta{Name: name},
		Spec: appsv1.DeploymentSpec{
			Replicas: &size,
			Selector: &metav1.LabelSelector{MatchLabels: labels},
			Template: corev1.PodTemplateSpec{
				ObjectMeta: metav1.ObjectMeta{Labels: labels},
				Spec:       corev1.PodSpec{Containers: []corev1.Container{{Name: "main", Image: "app:1"}}},
			},
		},
	}
}

// firstWrite restarts the killed server, and returns the time until the server answers a write.
func firstWrite(ctx context.Context, server *launch.Server) (time.Duration, error) {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	begin := time.Now()
	started := make(chan error, 1)
	go func() { started <- server.Start(ctx) }()
	for !write(ctx, server.URL()) {
		select {
		case <-time.After(writeAgain):
		case <-ctx.Done():
			return 0, fmt.Errorf("write after the restart: %w, %w", ctx.Err(), <-started)
		}
	}
	took := time.Since(begin)
	return took, <-started
}

// write sends one put, and reports whether it succeeded.
func write(ctx context.Context, endpoint string) bool {
	ctx, cancel := context.WithTimeout(ctx, writeTimeout)
	defer cancel()
	const put = `{"key": "L2JlbmNo", "value": "eA=="}` // the key "/bench" and the value "x", in base64
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, endpoint+"/v3/kv/put", strings.NewReader(put))
	if err != nil {
		return false
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return false
	}
	resp.Body.Close()
	return resp.StatusCode == http.StatusOK
}

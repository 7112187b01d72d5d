package etcdfile

// etcd's buckets.
const (
	keyBucket     = "key"
	metaBucket    = "meta"
	leaseBucket   = "lease"
	alarmBucket   = "alarm"
	clusterBucket = "cluster"
	membersBucket = "members"
	removedBucket = "members_removed"
	authBucket    = "auth"
	usersBucket   = "authUsers"
	rolesBucket   = "authRoles"
)

// quotaBucket is Keelson's own. etcd ignores it. A file without quotas does not have it.
const quotaBucket = "keelsonQuotas"

// lineageBucket is Keelson's own too. It has up to two keys.
const lineageBucket, lineageKey, ownerKey = "keelsonLineage", "v1", "v1-owner"

// Keys in the bucket meta.
const (
	scheduledKey = "scheduledCompactRev"
	finishedKey  = "finishedCompactRev"
	indexKey     = "consistent_index"
	termKey      = "term"           // since 3.5
	confStateKey = "confState"      // since 3.5
	versionKey   = "storageVersion" // since 3.6
)

// Keys in the buckets auth and cluster.
const (
	authEnabledKey    = "authEnabled"
	authRevisionKey   = "authRevision"
	clusterVersionKey = "clusterVersion"
)

// plainBuckets returns all of etcd's buckets except "meta". That bucket is written last, to mark a file as complete.
func plainBuckets() []string {
	return []string{
		keyBucket, leaseBucket, alarmBucket, clusterBucket, membersBucket, removedBucket,
		authBucket, usersBucket, rolesBucket,
	}
}

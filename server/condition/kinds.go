package condition

import "slices"

// Name identifies a condition. It is the label of the metric, and must never change.
type Name string

// [Kinds] says what each condition means.
const (
	DiskFull             Name = "disk_full"
	DiskLow              Name = "disk_low"
	SlowDisk             Name = "slow_disk"
	StorageFailing       Name = "storage_failing"
	NoSpace              Name = "no_space"
	NearlyFull           Name = "nearly_full"
	FullSoon             Name = "full_soon"
	AtQuota              Name = "at_quota"
	NoCompaction         Name = "no_compaction"
	OldBytes             Name = "old_bytes"
	Retained             Name = "retained"
	FreeSpace            Name = "free_space"
	Corrupt              Name = "corrupt"
	DamagedValue         Name = "damaged_value"
	DataReplaced         Name = "data_replaced"
	AwaitsPartner        Name = "awaits_partner"
	NoLeader             Name = "no_leader"
	MemberAway           Name = "member_away"
	OneDisk              Name = "one_disk"
	NoFailover           Name = "no_failover"
	NoReplacement        Name = "no_replacement"
	WitnessFailing       Name = "witness_failing"
	WitnessUnused        Name = "witness_unused"
	BackupFailing        Name = "backup_failing"
	BackupLate           Name = "backup_late"
	NoBackup             Name = "no_backup"
	CertificateExpiring  Name = "certificate_expiring"
	CertificateUnusable  Name = "certificate_unusable"
	ClientExpiring       Name = "client_expiring"
	ClientsRefused       Name = "clients_refused"
	CAMissing            Name = "ca_missing"
	RotationUnfinished   Name = "rotation_unfinished"
	EvictionUnfinished   Name = "eviction_unfinished"
	Evicted              Name = "evicted"
	URLUnusable          Name = "url_unusable"
	RestartUnsafe        Name = "restart_unsafe"
	CheckHangs           Name = "check_hangs"
	SourceUnusable       Name = "source_unusable"
	SourceChanged        Name = "source_changed"
	StandbyBehind        Name = "standby_behind"
	Standby              Name = "standby"
	SourceUnfenced       Name = "source_unfenced"
	OldSource            Name = "old_source"
	Fenced               Name = "fenced"
	KineUnnoted          Name = "kine_unnoted"
	BuriedWrites         Name = "buried_writes"
	BackupLost           Name = "backup_lost"
	BackupRival          Name = "backup_rival"
	BackupUnencrypted    Name = "backup_unencrypted"
	BackupNotShared      Name = "backup_not_shared"
	BuriedSnapshot       Name = "buried_snapshot"
	SnapshotsUnencrypted Name = "snapshots_unencrypted"
	KinePutBack          Name = "kine_put_back"
	StoreFailed          Name = "store_failed"
	DamagedEntry         Name = "damaged_entry"
	BackupBehind         Name = "backup_behind"
	CatalogUnsaved       Name = "catalog_unsaved"
	NewerCatalog         Name = "newer_catalog"
	ServerKeyMissing     Name = "server_key_missing"
	RivalCluster         Name = "rival_cluster"
	NewerBackup          Name = "newer_backup"
	BackupInUse          Name = "backup_in_use"
	SeveralStores        Name = "several_stores"
	BackupUnmounted      Name = "backup_unmounted"
	BackupSameDisk       Name = "backup_same_disk"
	Superseded           Name = "superseded"
	DamagedMember        Name = "damaged_member"
	WrongVolume          Name = "wrong_volume"
	WritesLost           Name = "writes_lost"
	DatabaseUnsafe       Name = "database_unsafe"
	CatalogWentBack      Name = "catalog_went_back"
)

// Severity says how urgent a condition is.
type Severity string

const (
	// Critical means that requests fail, or that data are at stake now.
	Critical Severity = "critical"
	// Warning means that it will come to that unless somebody acts.
	Warning Severity = "warning"
	// Advice does not count against a store's health. It is not logged, and has no alert.
	Advice Severity = "advice"
)

// Severities lists the severities, the most urgent first.
var Severities = []Severity{Critical, Warning, Advice}

// Basis is a measurement that may fail by itself. The conditions that need it then stay as they were.
type Basis int

const (
	// ByState needs no measurement.
	ByState Basis = iota
	// BySize needs the size of the database.
	BySize
	// ByOldVersions needs the size of the old versions of keys.
	ByOldVersions
	// Bases is the number of bases.
	Bases
)

// Kind has what all conditions of one name have in common.
type Kind struct {
	Name     Name
	Severity Severity
	// OfStore is set if all servers that report the condition mean the same thing, although their numbers may differ.
	OfStore bool
	// Breaks lists the promises that the condition breaks, whichever part reports it. A Proof may hold it against others too.
	Breaks []Promise
	// Basis is the measurement from which a server's overview judges the condition.
	Basis Basis
	// ForCustomer is set if the condition says nothing about a host, so the customer of a hosted store sees it in full.
	ForCustomer bool
	// InTop is the kind of the finding in the JSON of keelson top, if that is not the Name.
	InTop string
	// Meaning is the manual's row, in Markdown. Every user may see it.
	Meaning string
	// FindOut follows the words "Find out". It is the advice whenever a plan has no sure way, so it must fit every cause.
	FindOut string
	// Page is the part of the manual that has the causes and the ways.
	Page string
}

// Kind returns the row of Kinds. A name of a later version counts as critical.
func (n Name) Kind() Kind {
	if i := n.Rank(); i >= 0 {
		return Kinds[i]
	}
	return Kind{Name: n, Severity: Critical}
}

// Rank returns the index in Kinds, or -1 for a name of a later version.
func (n Name) Rank() int { return slices.IndexFunc(Kinds, func(k Kind) bool { return k.Name == n }) }

// Kinds is the catalog: it says what each condition means, and what to do if no more is known. Causes stand before their effects.
// "make docs" writes the tables of docs/every-day/status.md from it.
var Kinds = []Kind{
	{
		Name: DiskFull, Severity: Critical, Breaks: []Promise{Serves, Restart, Failover},
		Meaning: "The disk is full, so the server cannot save new data",
		FindOut: "what fills the disk",
		Page:    "docs/emergencies/full.md",
	},
	{
		Name: DiskLow, Severity: Warning,
		Meaning: "The disk has less than 10% and less than 1 GB free. A spare also needs room for a copy of the store",
		FindOut: "what fills the disk",
		Page:    "docs/every-day/space.md#when-the-disk-fills",
	},
	{
		Name: SlowDisk, Severity: Warning,
		Meaning: "Disk latency is high. In the last five minutes, the median fsync took over 50 ms, the 99th percentile over 500 ms, or a single fsync over 5 s",
		FindOut: "whether other programs keep the disk busy, or whether the disk or the network to the database is too slow",
		Page:    "docs/set-up/install.md#choose-the-disk",
	},
	{
		Name: StorageFailing, Severity: Critical, Breaks: []Promise{Restart, Failover},
		Meaning: "The disk or the database returns errors or hangs, or a data file was deleted, replaced or overwritten",
		FindOut: "what causes that error. If a file is gone, do not restart the server before you know where its data is",
		Page:    "docs/emergencies/damaged.md#if-the-disk-fails",
	},
	{
		Name: DatabaseUnsafe, Severity: Warning, OfStore: true,
		Meaning: "Postgres runs with `fsync` off. A power failure can then lose acknowledged writes, or corrupt the database",
		FindOut: "who has turned fsync off",
		Page:    "docs/set-up/postgres.md#database-settings",
	},
	{
		Name: NoSpace, Severity: Critical, OfStore: true, Breaks: []Promise{Serves}, ForCustomer: true,
		Meaning: "The store has reached its quota, and the NOSPACE alarm blocks writes",
		FindOut: "whether you need all that the store holds",
		Page:    "docs/emergencies/full.md",
	},
	{
		Name: NearlyFull, Severity: Warning, OfStore: true, Basis: BySize, ForCustomer: true,
		Meaning: "The store uses at least 90% of its quota",
		FindOut: "whether you need all that the store holds",
		Page:    "docs/every-day/space.md#see-who-fills-the-store",
	},
	{
		Name: FullSoon, Severity: Warning, OfStore: true, Basis: BySize, ForCustomer: true,
		Meaning: "At its current growth rate, the store will reach its quota within an hour. If the store is already half full, the threshold is six hours",
		FindOut: "which client writes the most, and whether that is intended",
		Page:    "docs/every-day/space.md#see-who-fills-the-store",
	},
	{
		Name: AtQuota, Severity: Warning, OfStore: true, ForCustomer: true,
		Meaning: "A key prefix has used at least 90% of the quota that was set for it",
		FindOut: "whether you need all keys under that prefix",
		Page:    "docs/every-day/space.md#when-a-prefix-is-full",
	},
	{
		Name: NoCompaction, Severity: Warning, OfStore: true, Basis: ByOldVersions, ForCustomer: true,
		Meaning: "The store has not been compacted for 15 minutes, and old versions of keys use a lot of space",
		FindOut: "which client should compact the store",
		Page:    "docs/every-day/space.md#reclaim-space",
	},
	{
		Name: OldBytes, Severity: Warning, OfStore: true, Basis: ByOldVersions, ForCustomer: true,
		Meaning: "Old versions of keys use at least a quarter of the quota, and more space than the current keys",
		FindOut: "which client writes the most",
		Page:    "docs/every-day/space.md#reclaim-space",
	},
	{
		Name: Retained, Severity: Advice, OfStore: true,
		Meaning: "History that is kept after compaction, for `--history-retention` or for the continuous backup, uses at least half of the quota",
		FindOut: "whether the backup works, and how much history you need",
		Page:    "docs/every-day/undo.md#keep-more-history",
	},
	{
		Name: FreeSpace, Severity: Advice, OfStore: true, Basis: BySize, ForCustomer: true,
		Meaning: "The database is fragmented: most of it is free space",
		FindOut: "whether the store will need that space again",
		Page:    "docs/every-day/space.md#reclaim-space",
	},
	{
		Name: Corrupt, Severity: Critical, OfStore: true, Breaks: []Promise{Serves, Failover},
		Meaning: "The CORRUPT alarm is raised, because the members do not all have the same data",
		FindOut: "which members have the right data",
		Page:    "docs/emergencies/damaged.md#if-members-differ",
	},
	{
		Name: DamagedValue, Severity: Critical, Breaks: []Promise{Failover}, ForCustomer: true,
		Meaning: "A stored value is corrupt, so reads that need this value fail",
		FindOut: "whether a backup or another member has that data. Do not restart the server before that",
		Page:    "docs/emergencies/damaged.md",
	},
	{
		Name: DataReplaced, Severity: Warning,
		Meaning: "Within the last day, the server has replaced damaged data with an intact copy. The data is intact again, but the disk may be failing",
		FindOut: "whether that machine's disk or card is failing: the kernel log shows its errors. This warning ends by itself after a day",
		Page:    "docs/emergencies/damaged.md#if-the-server-has-replaced-damaged-data",
	},
	{
		Name: AwaitsPartner, Severity: Critical, Breaks: []Promise{Serves, Failover},
		Meaning: "A member of a two-member cluster cannot reach the other member, and cannot safely take over. The waiting member does not serve clients",
		FindOut: "whether the other machine runs, and whether both can use the witness",
		Page:    "docs/set-up/two-machines.md#if-a-member-waits",
	},
	{
		Name: NoLeader, Severity: Critical, OfStore: true, Breaks: []Promise{Serves, Failover},
		Meaning: "The server has no leader, or cannot reach its Postgres database. Writes fail",
		FindOut: "which machines run, and whether they can connect to each other",
		Page:    "docs/emergencies/no-leader.md",
	},
	{
		Name: CertificateUnusable, Severity: Warning, Breaks: []Promise{Restart},
		Meaning: "A TLS file cannot be read, a renewed certificate is invalid, one member rejects another member's certificate, the server cannot update the files in its `--pki-dir`, or the CA there [may not sign for it](../every-day/certificates.md#use-your-own-ca)",
		FindOut: "which certificate, key or list of CAs has changed, and on which machine",
		Page:    "docs/every-day/security.md#if-a-certificate-cannot-be-used",
	},
	{
		Name: URLUnusable, Severity: Warning,
		Meaning: "New connections to an advertised URL fail. Existing connections may still work",
		FindOut: "whether that address is still right, and what answers or blocks connections there",
		Page:    "docs/every-day/members.md#if-new-connections-fail",
	},
	{
		Name: MemberAway, Severity: Warning, Breaks: []Promise{Failover},
		Meaning: "A member is down or unreachable, or the cluster has fewer members than it should have",
		FindOut: "whether that machine is on and connected, and what keelson status --local says there",
		Page:    "docs/every-day/members.md#if-a-member-is-missing",
	},
	{
		Name: OneDisk, Severity: Warning, OfStore: true, Breaks: []Promise{Failover},
		Meaning: "One member of a two-member cluster runs alone, so new writes are stored on only one disk",
		FindOut: "whether the other machine is on and connected, and what keelson status --local says there",
		Page:    "docs/set-up/two-machines.md",
	},
	{
		Name: NoFailover, Severity: Warning, Breaks: []Promise{Failover},
		Meaning: "If one member fails, the others may stop serving. In a two-member cluster, the usual cause is that the members have not agreed on their witness. Other causes are unequal limits for requests, and an election timeout of 10 seconds or more on only some members",
		FindOut: "whether all members have the same value of that setting, and in a pair whether both see the same witness",
		Page:    "docs/set-up/two-machines.md#the-witness",
	},
	{
		Name: NoReplacement, Severity: Warning,
		Meaning: "If a member is lost, the cluster cannot replace it safely. Either this server's list of peers does not match the cluster's members, or authentication is on and the members use no peer certificates",
		FindOut: "which machines the cluster should have",
		Page:    "docs/advanced/by-hand.md#the-list-of-peers",
	},
	{
		Name: WitnessFailing, Severity: Warning, Breaks: []Promise{Failover},
		Meaning: "A member of a two-member cluster cannot use its witness, the shared directory or bucket that decides a failover. It could not take over if the other member failed",
		FindOut: "whether the witness's share is mounted, or its bucket responds. Create it anew only if it is gone for good",
		Page:    "docs/set-up/two-machines.md#the-witness",
	},
	{
		Name: WitnessUnused, Severity: Advice, OfStore: true,
		Meaning: "`--witness` is set but has no effect, because only a cluster of two members uses a witness",
		FindOut: "whether the cluster should have two members",
		Page:    "docs/set-up/two-machines.md#the-witness",
	},
	{
		Name: BackupUnmounted, Severity: Warning, Breaks: []Promise{Restore},
		Meaning: "The disk or share of the backup directory is not mounted, so the server makes no backup until it is back",
		FindOut: "which disk or share belongs there, and mount it",
		Page:    "docs/every-day/backups.md#if-the-disk-or-share-is-not-mounted",
	},
	{
		Name: BackupFailing, Severity: Warning, Breaks: []Promise{Restore}, InTop: "old_backup",
		Meaning: "The last backup attempt failed, the backup cannot be marked as in use, a server could not continue the backup after a failover, or the backup has [revocations that this cluster did not make](../every-day/certificates.md#after-a-rollback-or-a-restore)",
		FindOut: "whether the backup's disk or share is mounted, or its bucket responds. Create it anew only if it is gone for good",
		Page:    "docs/every-day/backups.md#if-the-backup-fails",
	},
	{
		Name: BackupLate, Severity: Critical, OfStore: true, Breaks: []Promise{Restore}, InTop: "old_backup",
		Meaning: "The newest backup is older than twice the backup interval plus ten minutes",
		FindOut: "whether the backup's destination responds",
		Page:    "docs/every-day/backups.md#if-the-backup-fails",
	},
	{
		Name: NoBackup, Severity: Advice, OfStore: true,
		Meaning: "No backup is configured for this server",
		FindOut: "which bucket or other disk can take a backup",
		Page:    "docs/every-day/backups.md",
	},
	{
		Name: BackupSameDisk, Severity: Advice,
		Meaning: "The backup directory is on the same disk as the data, so losing that disk loses both",
		FindOut: "which bucket or other disk can take the backup",
		Page:    "docs/every-day/backups.md#turn-on-the-continuous-backup",
	},
	{
		Name: CertificateExpiring, Severity: Warning,
		Meaning: "A certificate has expired, is not valid yet, or expires soon. Soon means that less than 30 days and less than a fifth of its lifetime are left",
		FindOut: "whether this machine's clock is right, and who renews that certificate",
		Page:    "docs/every-day/security.md#renew-certificates",
	},
	{
		Name: ClientExpiring, Severity: Warning, OfStore: true,
		Meaning: "A client certificate that was issued by `keelson cert issue` expires soon, or has expired",
		FindOut: "whether that client is still in use",
		Page:    "docs/every-day/certificates.md#give-a-client-a-certificate",
	},
	{
		Name: ClientsRefused, Severity: Warning,
		Meaning: "In the last 15 minutes, the server has refused a request because of its own set-up. Either a certificate from `keelson cert issue` has no user, or `--max-request-bytes` is 24 KiB or less",
		FindOut: "whether that client should have access",
		Page:    "docs/every-day/security.md#if-a-client-is-refused",
	},
	{
		Name: CAMissing, Severity: Critical,
		Meaning: "The backup shows a CA rotation that this machine has missed, for example because its disk was rolled back. The server refuses the clients of the newer CA",
		FindOut: "which machine has the newer CA",
		Page:    "docs/every-day/certificates.md#after-a-rollback-or-a-restore",
	},
	{
		Name: RotationUnfinished, Severity: Advice, OfStore: true,
		Meaning: "A CA rotation was started but not finished, so the old CA is still trusted",
		FindOut: "whether all clients have certificates of the new CA",
		Page:    "docs/every-day/certificates.md#rotate-the-ca",
	},
	{
		Name: EvictionUnfinished, Severity: Warning, OfStore: true,
		Meaning: "`keelson member evict` has not finished. The machine to be evicted is still a member, and its key is still trusted",
		FindOut: "whether the machines that stay are all running",
		Page:    "docs/every-day/members.md#remove-a-machine",
	},
	{
		Name: Evicted, Severity: Critical,
		Meaning: "This machine was evicted from the cluster, or another machine has joined under its name. It no longer serves clients",
		FindOut: "whether this machine should join the cluster again",
		Page:    "docs/every-day/members.md#replace-a-machine",
	},
	{
		Name: RestartUnsafe, Severity: Warning, Breaks: []Promise{Restart},
		Meaning: "A file that the server reads at startup is missing, invalid or inaccessible. After a restart, the server would fail to start, or would serve different data. Or the members disagree on `--restore-if-empty`",
		FindOut: "what has changed since the server's last good start. If the server still runs, do not restart it before that is undone",
		Page:    "docs/emergencies/does-not-start.md",
	},
	{
		Name: CheckHangs, Severity: Warning,
		Meaning: "One of the server's health checks has been stuck for 20 seconds, so the list of conditions may be incomplete or stale",
		FindOut: "whether the server's disk, or the share of its backup or witness, hangs",
		Page:    "docs/emergencies/damaged.md#if-the-disk-fails",
	},
	{
		Name: SourceUnusable, Severity: Critical, Breaks: []Promise{Serves},
		Meaning: "A standby cannot use its source, the cluster that it copies (`--standby-of`). The standby forwards client requests to the source, so these requests fail",
		FindOut: "whether the source runs and accepts writes, and whether the standby's settings have its URLs and certificates. Start the source if it is down",
		Page:    "docs/advanced/move.md#if-something-fails",
	},
	{
		Name: SourceChanged, Severity: Critical, OfStore: true,
		Meaning: "A standby has stopped copying its source (`--standby-of`), and keeps the copy that it has. The source was rolled back or replaced, or there are signs that the standby has already taken over from the source and lost its record of doing so",
		FindOut: "whether the source or the standby has the data that you need",
		Page:    "docs/advanced/move.md#if-something-fails",
	},
	{
		Name: StandbyBehind, Severity: Warning, OfStore: true,
		Meaning: "A standby is still loading a snapshot of its source (`--standby-of`), or its copy lags at least ten seconds behind the source",
		FindOut: "whether the standby's revision keeps rising. The standby repeats a failed attempt by itself",
		Page:    "docs/advanced/move.md#if-something-fails",
	},
	{
		Name: Standby, Severity: Advice, OfStore: true,
		Meaning: "The store is a standby: it copies another cluster, its source, and forwards client requests to that cluster",
		FindOut: "whether all clients use the standby. keelson cutover then lets it take over",
		Page:    "docs/advanced/move.md#move-without-downtime",
	},
	{
		Name: SourceUnfenced, Severity: Critical, OfStore: true,
		Meaning: "Split brain: this store has taken over from the cluster at `--standby-of`, but that cluster also accepts writes",
		FindOut: "which clients still use the old source",
		Page:    "docs/advanced/move.md#if-something-fails",
	},
	{
		Name: OldSource, Severity: Warning, OfStore: true,
		Meaning: "This store has taken over from the cluster at `--standby-of`, but that cluster still serves reads, or has not been fenced against writes",
		FindOut: "whether the old source can run again. If it cannot, remove the standby's settings",
		Page:    "docs/advanced/move.md#if-something-fails",
	},
	{
		Name: Fenced, Severity: Critical, OfStore: true, Breaks: []Promise{Serves},
		Meaning: "A standby has fenced this store in order to take over from it (`keelson cutover`). Writes fail, and reads may return stale data",
		FindOut: "whether the standby has taken over",
		Page:    "docs/advanced/move.md#if-something-fails",
	},
	{
		Name: KineUnnoted, Severity: Warning,
		Meaning: "Keelson cannot update kine's SQLite file, so a copy of that file lacks the latest writes. On Postgres, Keelson cannot seal kine's old table, so kine may be able to start on the stale data",
		FindOut: "which program or which permission keeps the server from writing there. The server tries again by itself",
		Page:    "docs/advanced/kine.md#back-up-restore-and-reset",
	},
	{
		Name: BuriedWrites, Severity: Critical, Breaks: []Promise{Restore},
		Meaning: "The continuous backup contains writes that the store no longer has, for example because the store was rolled back. The backup keeps these writes until you decide",
		FindOut: "whether you need those writes",
		Page:    "docs/emergencies/data-lost.md#buried-writes",
	},
	{
		Name: BackupLost, Severity: Critical, OfStore: true, Breaks: []Promise{Restore},
		Meaning: "Backup files were deleted or corrupted, so some points in time can no longer be restored",
		FindOut: "whether the right disk or share is mounted, and whether those files were deleted or only moved",
		Page:    "docs/every-day/backups.md#if-files-are-lost",
	},
	{
		Name: BackupRival, Severity: Critical, Breaks: []Promise{Restore},
		Meaning: "Another server runs a diverged copy of this store, and writes its backup to the same destination",
		FindOut: "which other server writes to that destination, and which of the two has the right data",
		Page:    "docs/every-day/backups.md#if-two-servers-write-to-one-backup",
	},
	{
		Name: BackupUnencrypted, Severity: Critical, Breaks: []Promise{Restore},
		Meaning: "The existing continuous backup is encrypted, but this server has no key to encrypt with, so it uploads nothing",
		FindOut: "which public key the backup was encrypted with",
		Page:    "docs/every-day/backups.md#encrypt-backups",
	},
	{
		Name: BackupNotShared, Severity: Critical, Breaks: []Promise{Restore},
		Meaning: "The servers have different backup settings, or the leader's backup does not appear in this server's backup destination. If this server becomes the leader, it continues any older backup of this store in that destination. For that purpose it may keep all changes since that backup, which count against the quota",
		FindOut: "whether all machines have the same backup settings, and have mounted the same share",
		Page:    "docs/every-day/backups.md",
	},
	{
		Name: BuriedSnapshot, Severity: Critical, Breaks: []Promise{Restore},
		Meaning: "A snapshot in the backup contains writes that the store no longer has, for example because the store was rolled back. No old snapshots are deleted until you decide",
		FindOut: "whether you need those writes",
		Page:    "docs/emergencies/data-lost.md#buried-writes",
	},
	{
		Name: SnapshotsUnencrypted, Severity: Critical, Breaks: []Promise{Restore},
		Meaning: "The existing backups are encrypted, but this server has no key to encrypt with, so it takes no snapshots",
		FindOut: "which public key the backups were encrypted with",
		Page:    "docs/every-day/backups.md#encrypt-backups",
	},
	{
		Name: KinePutBack, Severity: Critical, Breaks: []Promise{Restart},
		Meaning: "kine's SQLite file was replaced or removed while the server runs. The server still serves its own data, and no longer updates the file. The next start would restore that file or begin with an empty store, unless the server refuses to start",
		FindOut: "whether those files were moved or replaced on purpose. Keep the server running until you know",
		Page:    "docs/advanced/kine.md#back-up-restore-and-reset",
	},
	{
		Name: StoreFailed, Severity: Critical, Breaks: []Promise{Serves},
		Meaning: "A host (`keelson host`) cannot load one of its stores, or that store has stopped or rejects all requests",
		FindOut: "whether the store's data is in its place, and intact",
		Page:    "docs/advanced/many-stores.md#if-a-store-fails",
	},
	{
		Name: DamagedEntry, Severity: Critical, Breaks: []Promise{Serves, Restart},
		Meaning: "A host cannot read a store's entry in its catalog, the list of stores and their settings. No client can connect to that store",
		FindOut: "whether you have a copy of that entry",
		Page:    "docs/advanced/many-stores.md#a-damaged-entry",
	},
	{
		Name: BackupBehind, Severity: Critical, Breaks: []Promise{Restore},
		Meaning: "A host has unloaded (closed) a store, and the store's last writes may not have reached the continuous backup",
		FindOut: "why the host cannot write to the backup's destination",
		Page:    "docs/advanced/many-stores.md#back-up-and-restore",
	},
	{
		Name: CatalogUnsaved, Severity: Critical, Breaks: []Promise{Restore},
		Meaning: "A host could not back up a store's entry in its catalog, the list of stores and their settings",
		FindOut: "why the host cannot write to the backup's destination",
		Page:    "docs/advanced/many-stores.md#back-up-and-restore",
	},
	{
		Name: NewerCatalog, Severity: Critical, Breaks: []Promise{Restore},
		Meaning: "The backup contains a store, or a change to a store's settings, that is missing from the host's catalog (its list of stores)",
		FindOut: "whether you need what only the backup has",
		Page:    "docs/advanced/many-stores.md#if-the-catalog-or-a-store-goes-back",
	},
	{
		Name: ServerKeyMissing, Severity: Critical, Breaks: []Promise{Serves},
		Meaning: "A store was recovered from the backup without the private key of its server certificate",
		FindOut: "who has that store's certificate and key",
		Page:    "docs/advanced/many-stores.md#after-a-lost-machine",
	},
	{
		Name: RivalCluster, Severity: Critical, Breaks: []Promise{Failover},
		Meaning: "Split brain: the data of a peer has diverged from this member's data",
		FindOut: "which of the two has the data that you need",
		Page:    "docs/emergencies/no-leader.md#if-another-member-comes-back",
	},
	{
		Name: NewerBackup, Severity: Critical,
		Meaning: "An empty server's automatic restore would skip newer data that is elsewhere in the backup, such as in a snapshot. Or a member finds no quorum, and the backup is newer than every member that responds. The server or cluster waits for you to decide",
		FindOut: "whether you need the newer data of the backup",
		Page:    "docs/emergencies/data-lost.md#restore",
	},
	{
		Name: BackupInUse, Severity: Critical,
		Meaning: "An empty server is waiting to restore a backup, because another server still writes to that backup",
		FindOut: "which server still writes to that backup",
		Page:    "docs/every-day/backups.md#restore-automatically",
	},
	{
		Name: SeveralStores, Severity: Critical, Breaks: []Promise{Restore},
		Meaning: "The backup destination also contains another store's backup, so a restore would not choose this store by default. An empty server with `--restore-if-empty` waits until you choose",
		FindOut: "which of those stores you need",
		Page:    "docs/every-day/backups.md#retention",
	},
	{
		Name: Superseded, Severity: Critical, Breaks: []Promise{Serves, Failover},
		Meaning: "The cluster has continued without this member, for example after a recovery or a restore, and their data has diverged. This member keeps its data, and does not serve clients",
		FindOut: "whether you need the writes that only this member has",
		Page:    "docs/emergencies/no-leader.md#if-another-member-comes-back",
	},
	{
		Name: DamagedMember, Severity: Critical, Breaks: []Promise{Serves, Restart, Failover},
		Meaning: "A member cannot use its data, which is corrupt or was rolled back. The member keeps the data, because it may be the only or the newest copy",
		FindOut: "whether the other members have all the data",
		Page:    "docs/every-day/members.md#replace-a-members-data",
	},
	{
		Name: WrongVolume, Severity: Critical, Breaks: []Promise{Serves, Restart, Failover},
		Meaning: "The server's data directory belongs to another member",
		FindOut: "which volume belongs to this server",
		Page:    "docs/every-day/members.md#if-a-server-has-the-wrong-volume",
	},
	{
		Name: WritesLost, Severity: Critical,
		Meaning: "Postgres or the Raft log has lost writes that clients had already seen",
		FindOut: "whether a backup has those writes, and whether you need them",
		Page:    "docs/emergencies/damaged.md#if-the-raft-log-has-lost-writes",
	},
	{
		Name: CatalogWentBack, Severity: Critical, Breaks: []Promise{Serves},
		Meaning: "A host's catalog, the list of stores and their settings, was rolled back and has lost changes to a store",
		FindOut: "whether you need the changes that the catalog has lost",
		Page:    "docs/advanced/many-stores.md#if-the-catalog-or-a-store-goes-back",
	},
}

"""All pages of the console, for a cluster on which a job has run."""


def addresses(cluster):
    last = cluster.query("returns", "list")["returns"][0]["name"].split("/")
    job = next(job for job in cluster.query("jobs")["jobs"] if "endedAt" in job)
    return {
        "jobs": "#/jobs",
        "job": "#/jobs/{1}/{3}/{epoch}".format(*job["worker"].split("/"), epoch=job["epoch"]),
        "overview": "#/",
        "workers": "#/pools/-",
        "pool": "#/pools/default?by=host",
        "worker": "#/workers/default/w-1",
        "order": "#/workers/default/w-2?order=drain",
        "return": f"#/returns/{last[1]}/{last[3]}/{last[5]}",
        "events": "#/events?all",
        "cluster": "#/cluster",
        "unknown": "#/workers/default/nobody",
    }

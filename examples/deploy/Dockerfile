# An image of examples/service.py, for compose.yaml or either Kubernetes manifest. Build it from the repository root:
#   docker build -t service -f examples/deploy/Dockerfile .
FROM python:3.15-slim
WORKDIR /service
COPY pyproject.toml README.md LICENSE NOTICE ./
COPY replikv replikv
RUN pip install --no-cache-dir ".[cli,s3]"
COPY examples/service.py examples/deploy/remove.py ./
ENV PROBE_ADDRESS=:8000
CMD ["python", "service.py"]
